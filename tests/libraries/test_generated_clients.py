"""Clients that generators made from the OpenAPI document, with real nodes."""

import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

pytestmark = [pytest.mark.libraries, pytest.mark.filterwarnings("default")]

NODE_MODULES = Path(sys.prefix) / "typescript/node_modules"

PROGRAM = """
from generated.api.keys import batch, delete, get, incr, list_, put
from generated.client import Client
from generated.models import BatchType1, ListValues, Operation, OperationOp

client = Client(base_url="{url}", raise_on_unexpected_status=True)
made = put.sync_detailed("user:1", client=client, body={{"name": "Ada"}}, if_none_match="*")
assert made.status_code == 201, made
assert get.sync("user:1", client=client) == {{"name": "Ada"}}
again = put.sync_detailed("user:1", client=client, body=1, if_none_match="*")
assert again.status_code == 412, again
seen = {{"if_match": made.headers["ETag"], "ttl": 100.5}}
assert put.sync_detailed("user:1", client=client, body=2, **seen).status_code == 200
assert incr.sync("visits", client=client, by=2**40) == 2**40
page = list_.sync(client=client, prefix="user:", values=ListValues.VALUE_1)
assert [(entry.key, entry.value) for entry in page.entries] == [("user:1", 2)], page
asked = [
    Operation(op=OperationOp.GET, key="user:1"),
    Operation(op=OperationOp.INCR, key="visits", by=1),
]
answer = batch.sync(client=client, body=asked)
assert [result.value for result in answer.results] == [2, 2**40 + 1], answer
gets = [Operation(op=OperationOp.GET, key=key) for key in ("user:1", "closed")]
user, closed = batch.sync(client=client, body=BatchType1(gets, atomic=True)).results
assert (user.value, closed.status) == (2, 404), (user, closed)
commit = [
    Operation(op=OperationOp.CHECK, key="closed", if_absent=True),
    Operation(op=OperationOp.PUT, key="user:1", value=3, if_version=user.version),
    Operation(op=OperationOp.INCR, key="visits"),
]
body = BatchType1(commit, atomic=True)
answer = batch.sync(client=client, body=body, idempotency_key="first")
assert [result.status for result in answer.results] == [200, 200, 200], answer
refused = batch.sync(client=client, body=body, idempotency_key="second")
assert (refused.status, refused.key) == (412, "user:1"), refused
assert delete.sync_detailed("user:1", client=client).status_code == 204
assert get.sync_detailed("user:1", client=client).status_code == 404
"""


@pytest.fixture
def url(cluster, db, tmp_path):
    """The address of a node of the empty cluster. Its document is in the test's folder."""
    found = f"http://127.0.0.1:{cluster.nodes[0].http_port}"
    with urllib.request.urlopen(f"{found}/v1/openapi.json", timeout=60) as answer:
        (tmp_path / "openapi.json").write_bytes(answer.read())
    return found


def run(folder, *command):
    environment = {name: value for name, value in os.environ.items() if name != "SSL_CERT_FILE"}
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_client_for_python(url, tmp_path):
    generator = [sys.executable, "-c", "from openapi_python_client.cli import app; app()"]
    where = ["--path", "openapi.json", "--output-path", "generated", "--meta", "none"]
    run(tmp_path, *generator, "generate", *where)
    (tmp_path / "program.py").write_text(PROGRAM.format(url=url))
    run(tmp_path, sys.executable, "program.py")


@pytest.mark.skipif(
    not NODE_MODULES.exists(), reason="`make check PARTS=libraries` has them, with npm"
)
@pytest.mark.parametrize(
    ("program", "generator"),
    [
        ("openapi-fetch", "openapi-typescript openapi.json -o generated.ts"),
        ("hey-api", "openapi-ts -i ./openapi.json -o generated"),
    ],
)
def test_a_client_for_typescript(url, tmp_path, program, generator):
    (tmp_path / "node_modules").symlink_to(NODE_MODULES)
    source = (Path(__file__).with_name("typescript") / f"{program}.ts").read_text()
    (tmp_path / "program.ts").write_text(source.replace("http://127.0.0.1:8401", url))
    run(tmp_path, *f"node_modules/.bin/{generator}".split())
    how = ["--strict", "--skipLibCheck", "--target", "es2022", "--module", "nodenext"]
    run(tmp_path, "node_modules/.bin/tsc", *how, "program.ts")
    assert json.loads(run(tmp_path, "node", "program.js")) == {
        "puts": [201, 200, 412],
        "got": {"name": "Ada"},
        "refused": "/problems/condition-failed",
        "listed": [["user/1 ä", 2]],
        "batch": [2, 2**40, None, {"$bytes": "AAEC"}],
        "commits": [[200, 200, 200], "user/1 ä"],
    }
