"""Real S3 servers on loopback, and the environment that points clients only at them."""

import json
import os
import shutil
import socket
import subprocess
from contextlib import closing, contextmanager, suppress
from functools import cache
from pathlib import Path

import pytest

from kvstore.security.certificates import create_authority, create_node_certificate
from tests.support.local_clusters import free_ports
from tests.support.waiting import wait_for

KEY_ID = "GK" + "d0" * 12  # dummies, in the form that Garage requires
SECRET = "5e" * 32
BUCKET = "backups"
_PARTS = ("master", "volume", "filer", "s3")
_PORTS = [f"{part}.port{kind}" for part in _PARTS for kind in ("", ".grpc")]


@cache
def _parse_api_models_once():
    """Let all botocore sessions of this process share the megabytes of JSON that each parses."""
    from botocore.loaders import JSONFileLoader

    JSONFileLoader.load_file = staticmethod(cache(JSONFileLoader().load_file))


def use_endpoint(patch, endpoint):
    """Replace all of the user's settings for S3."""
    _parse_api_models_once()
    for name in [*os.environ]:
        if name.startswith("AWS_"):
            patch.delenv(name)
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"):
        patch.setenv(name, os.devnull)
    patch.setenv("no_proxy", "127.0.0.1", prepend=",")
    patch.setenv("AWS_ENDPOINT_URL", endpoint)
    patch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    patch.setenv("AWS_EC2_METADATA_DISABLED", "true")


class _Server:
    program = ""

    def __init__(self, directory):
        self._directory = directory
        self.key_id = KEY_ID
        """The only key that SeaweedFS and MinIO accept after their next start."""
        self.port = free_ports(1)  # another process could take an ephemeral port first
        self.endpoint = f"http://127.0.0.1:{self.port}"

    def start(self):
        self.launch()
        wait_for(self._stores_objects, "the S3 server starts")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def _spawn(self, command, **variables):
        environment = {"PATH": os.environ["PATH"], "HOME": str(self._directory), **variables}
        with (self._directory / "log").open("ab") as log:
            self.process = subprocess.Popen(
                command, cwd=self._directory, env=environment, stdout=log, stderr=log
            )

    def _stores_objects(self):
        from kvstore.backup.folders.s3 import Bucket
        from kvstore.errors import KVError

        assert self.process.poll() is None, (self._directory / "log").read_text()
        with suppress(OSError, KVError), closing(Bucket(BUCKET, "", waits=False)) as bucket:
            socket.create_connection(("127.0.0.1", self.port)).close()
            with suppress(KVError):  # it exists after a restart
                bucket.call("create_bucket")
            return bucket.call("put_object", "ready", Body=bytes(100_000))


class S3Server(_Server):
    """SeaweedFS, which also serves HTTPS with a certificate from `ca_bundle`."""

    program = "weed"

    def __init__(self, directory):
        super().__init__(directory)
        self._ports = {name: free_ports(1) for name in [*_PORTS, "s3.port.https"]}
        self._ports["s3.port"] = self.port
        self.https_endpoint = f"https://127.0.0.1:{self._ports['s3.port.https']}"
        create_authority(directory / "ca")
        create_node_certificate(directory / "ca", directory / "tls", ["127.0.0.1"])
        self.ca_bundle = str(directory / "ca" / "ca.crt")
        (directory / "data").mkdir(exist_ok=True)

    def launch(self, prefix=()):
        credentials = [{"accessKey": self.key_id, "secretKey": SECRET}]
        identity = {"name": "tests", "credentials": credentials, "actions": ["Admin"]}
        (self._directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        command = [*prefix, "weed", "-logtostderr", "server", "-dir=data", "-master.dir=."]
        command += ["-s3", "-s3.config=s3.json", "-volume.minFreeSpace=0"]
        command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
        command += ["-master.peers=none", "-volume.max=100", "-s3.port.iceberg=0"]
        command += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
        command += ["-s3.cert.file=tls/node.crt", "-s3.key.file=tls/node.key"]
        self._spawn(command + [f"-{name}={port}" for name, port in self._ports.items()])

    def kill(self):
        super().kill()
        for part in _PARTS:  # no flag moves these sockets
            port = self._ports[f"{part}.port.grpc"]
            Path(f"/tmp/seaweedfs-{part}-grpc-{port}.sock").unlink(missing_ok=True)


class Minio(_Server):
    program = "minio"

    def launch(self):
        self._spawn(
            ["minio", "server", "--quiet", "--address", f"127.0.0.1:{self.port}", "data"],
            MINIO_ROOT_USER=self.key_id,
            MINIO_ROOT_PASSWORD=SECRET,
            MINIO_BROWSER="off",
            MINIO_UPDATE="off",
            MINIO_CALLHOME_ENABLE="off",
        )


class Garage(_Server):
    program = "garage"

    def launch(self):
        settings = self._directory / "garage.toml"
        is_new = not settings.exists()
        rpc_address = f"127.0.0.1:{free_ports(1)}"
        settings.write_text(f"""
            metadata_dir = "meta"
            data_dir = "data"
            db_engine = "sqlite"
            replication_factor = 1
            rpc_bind_addr = "{rpc_address}"
            rpc_public_addr = "{rpc_address}"
            rpc_secret = "{SECRET}"
            s3_api = {{ s3_region = "us-east-1", api_bind_addr = "127.0.0.1:{self.port}" }}
        """)
        self._spawn(["garage", "-c", "garage.toml", "server"])
        if is_new:
            wait_for(lambda: self._run("status", check=False).returncode == 0, "Garage starts")
            self._run(f"layout assign -z here -c 1G {self._run('node id -q').stdout[:16]}")
            self._run("layout apply --version 1")
            self._run(f"key import --yes {KEY_ID} {SECRET}")
            self._run(f"key allow --create-bucket {KEY_ID}")

    def _run(self, arguments, check=True):
        command = ["garage", "-c", "garage.toml", *arguments.split()]
        return subprocess.run(
            command, cwd=self._directory, capture_output=True, text=True, check=check
        )


SERVERS = [
    pytest.param(S3Server, id="seaweedfs", marks=pytest.mark.long),
    pytest.param(Minio, id="minio", marks=[pytest.mark.long, pytest.mark.longest]),
    pytest.param(Garage, id="garage", marks=[pytest.mark.long, pytest.mark.longest]),
]


@contextmanager
def running_s3(directory, kind=S3Server):
    """Run a server with the bucket `BUCKET`, or skip the test if it is not installed."""
    if not shutil.which(kind.program):
        pytest.skip(f"needs the S3 server `{kind.program}`")
    server = kind(directory)
    with pytest.MonkeyPatch.context() as patch:
        use_endpoint(patch, server.endpoint)
        try:
            server.start()
            yield server
        finally:
            server.kill()
