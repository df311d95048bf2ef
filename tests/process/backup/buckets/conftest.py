"""A folder in a bucket of each real S3 server."""

from contextlib import ExitStack, closing
from uuid import uuid4

import pytest

from kvstore.backup.folders.opening import open_folder
from tests.support.cluster_processes import command_here
from tests.support.s3_proxy import running_proxy
from tests.support.s3_server import (
    BUCKET,
    KEY_ID,
    SECRET,
    SERVERS,
    running_s3,
)


@pytest.fixture(scope="module", params=SERVERS)
def server(tmp_path_factory, request):
    with running_s3(tmp_path_factory.mktemp("s3"), request.param) as found:
        yield found


@pytest.fixture
def bucket():
    from kvstore.backup.folders.s3 import Bucket

    with closing(Bucket(BUCKET, f"{uuid4().hex}/a b+ü/")) as found:
        yield found


@pytest.fixture
def new_folder(bucket):
    with ExitStack() as stack:
        yield lambda: stack.enter_context(closing(open_folder(str(bucket))))


@pytest.fixture
def run(node_url, node_db, bucket):
    node_db.put_many({f"key:{number}": number for number in range(10)})

    def run(command, status=0, place=None):
        done = command_here(*command.split(), place or str(bucket), url=node_url)
        output = done.stdout + done.stderr
        assert done.returncode == status, output
        assert SECRET not in output
        assert KEY_ID not in output
        return output

    return run


@pytest.fixture
def proxy(server, monkeypatch):
    with running_proxy(server) as found:
        monkeypatch.setenv("AWS_ENDPOINT_URL", found.endpoint)
        yield found
