"""The program of docs/use/fastapi.md and its tests, saved and started as the page says.

The first example of docs/use/testing.md runs with these tests.
"""

import json
import os
import re
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import ExitStack
from importlib.util import find_spec
from uuid import uuid4

import pytest

from tests.support.cluster_processes import with_long_timeout
from tests.support.doc_blocks import BLOCK
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.skipif(find_spec("fastapi") is None, reason="needs fastapi")

PAGE = ROOT / "docs/use/fastapi.md"


@pytest.fixture
def programs(tmp_path):
    program, tests = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.M | re.S)
    (tmp_path / "shop.py").write_text(program)
    (tmp_path / "test_shop.py").write_text(tests)
    return tmp_path


@pytest.mark.long
def test_the_tests_of_the_page_pass_with_the_fixture(programs):
    example = BLOCK.search((ROOT / "docs/use/testing.md").read_text())
    (programs / "test_example.py").write_text(example["source"])
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    without = {name: value for name, value in os.environ.items() if name != "KVSTORE_URL"}
    done = subprocess.run(
        command, cwd=programs, env=without, capture_output=True, text=True, timeout=WAIT_S
    )
    assert "2 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.long
def test_the_program_of_the_page_serves(programs, cluster):
    command = [sys.executable, "-m", "uvicorn", "shop:app", "--port", "0"]
    settings = {**os.environ, "KVSTORE_URL": with_long_timeout(cluster.url)}
    log = programs / "log"
    with ExitStack() as held:
        errors = held.enter_context(log.open("wb"))
        service = held.enter_context(
            subprocess.Popen(command, cwd=programs, env=settings, stderr=errors)
        )
        held.callback(service.terminate)
        wait_for(lambda: "running on" in log.read_text(), "the service runs")
        (url,) = re.findall(r"http://[\d.:]+", log.read_text())
        headers = {"Content-Type": "application/json"}
        body = json.dumps({"email": "ada@example.org", "city": "Rome"}).encode()
        request = urllib.request.Request(f"{url}/customers", body, headers)
        with urllib.request.urlopen(request, timeout=WAIT_S) as answer:
            ada = json.load(answer)
        with urllib.request.urlopen(f"{url}/customers/{ada['id']}", timeout=WAIT_S) as answer:
            assert json.load(answer) == ada
        for path, status in (f"/{uuid4()}", "404"), ("?city=Rome&cursor=junk", "400"):
            with pytest.raises(urllib.error.HTTPError, match=status) as refused:
                urllib.request.urlopen(f"{url}/customers{path}", timeout=WAIT_S)
            refused.value.close()
