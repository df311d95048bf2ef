"""A real S3 server (SeaweedFS) on loopback, and the environment that points clients only at it."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from scripts.common.cluster import free_ports
from tests.support.waiting import wait_for

KEY_ID = "dummy-key-id"
SECRET = "dummy-secret"
BUCKET = "backups"
_PARTS = ("master", "volume", "filer", "s3")
_PORTS = [f"{part}.port{kind}" for part in _PARTS for kind in ("", ".grpc")]


def use_endpoint(patch, endpoint):
    """Replace all of the user's settings for S3."""
    for name in [*os.environ]:
        if name.startswith(("AWS_", "FSSPEC_")):
            patch.delenv(name)
    patch.setattr("fsspec.config.conf", {})
    for name in (
        "AWS_CONFIG_FILE",
        "AWS_SHARED_CREDENTIALS_FILE",
        "BOTO_CONFIG",
        "FSSPEC_CONFIG_DIR",
    ):
        patch.setenv(name, os.devnull)
    patch.setenv("no_proxy", "127.0.0.1", prepend=",")
    patch.setenv("AWS_ENDPOINT_URL", endpoint)
    patch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    patch.setenv("AWS_EC2_METADATA_DISABLED", "true")


class S3Server:
    def __init__(self, directory):
        self._directory = directory
        # Another process could take an ephemeral port before the server binds it.
        self._ports = {name: free_ports(1) for name in _PORTS}
        self.endpoint = f"http://127.0.0.1:{self._ports['s3.port']}"
        credentials = [{"accessKey": KEY_ID, "secretKey": SECRET}]
        identity = {"name": "tests", "credentials": credentials, "actions": ["Admin"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

    def start(self):
        self.launch()
        wait_for(self._stores_objects, "the S3 server starts")

    def launch(self, prefix=()):
        command = [*prefix, "weed", "-logtostderr", "server", "-dir=.", "-s3", "-s3.config=s3.json"]
        command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
        command += ["-master.peers=none", "-volume.max=100", "-s3.port.iceberg=0"]
        command += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
        command += [f"-{name}={port}" for name, port in self._ports.items()]
        with (self._directory / "log").open("ab") as log:
            self.process = subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()
        for part in _PARTS:  # no flag moves these sockets
            port = self._ports[f"{part}.port.grpc"]
            Path(f"/tmp/seaweedfs-{part}-grpc-{port}.sock").unlink(missing_ok=True)

    def _stores_objects(self):
        from kvstore.backup.folders.s3 import Bucket
        from kvstore.errors import KVError

        assert self.process.poll() is None, (self._directory / "log").read_text()
        with suppress(OSError, KVError), closing(Bucket(BUCKET, "")) as bucket:
            socket.create_connection(("127.0.0.1", self._ports["s3.port"])).close()
            with suppress(KVError):  # it exists after a restart
                bucket.call("create_bucket")
            return bucket.call("put_object", "ready", Body=bytes(100_000))


@contextmanager
def running_s3(directory):
    """Run a server with the bucket `BUCKET`, or skip the test if SeaweedFS is not installed."""
    if not shutil.which("weed"):
        pytest.skip("needs `weed`, the program of SeaweedFS")
    server = S3Server(directory)
    with pytest.MonkeyPatch.context() as patch:
        use_endpoint(patch, server.endpoint)
        try:
            server.start()
            yield server
        finally:
            server.kill()
