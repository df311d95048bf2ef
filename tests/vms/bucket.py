"""An S3 server in the lab, with the bucket that the manual's examples use."""

from contextlib import closing

import kvstore
from kvstore.backup.folders.s3 import Bucket
from tests.support.s3_server import KEY_ID, SECRET, S3Server
from tests.vms.lab import HOST_ADDRESS
from tests.vms.terminal import LabTerminal
from tests.vms.writes import lost


class _LabServer(S3Server):
    def _spawn(self, command: list[str], **variables: str) -> None:
        # Its sockets in /tmp are named after its ports, which another lab may use too.
        own_tmp = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /tmp && exec "$@"', "sh"]
        super()._spawn(["setsid", *own_tmp, *command, "-s3.ip.bind=0.0.0.0"], **variables)


def start_bucket(terminal: LabTerminal) -> None:
    """Serve ``s3://bucket`` until the lab stops, and export the variables for it."""
    folder = terminal.lab.folder / "s3"
    folder.mkdir()
    server = _LabServer(folder)
    terminal.export(
        AWS_ENDPOINT_URL=f"http://{HOST_ADDRESS}:{server.port}",
        AWS_ACCESS_KEY_ID=KEY_ID,
        AWS_SECRET_ACCESS_KEY=SECRET,
    )
    server.start()
    with closing(Bucket("bucket", "", waits=False)) as bucket:
        bucket.call("create_bucket")


def wait_for_backup(terminal: LabTerminal, folder: str) -> None:
    """Wait until a backup has the newest acknowledged write; it must then have all of them."""
    newest = terminal.lab.ledger.read_text().split()[-1]
    terminal.until(f"kvstore get {newest} --backup {folder}")
    with kvstore.open(folder, read_only=True) as backup:
        missing = lost(backup, terminal.lab.ledger)
    assert not missing, f"{folder} lacks {len(missing)} keys, such as {missing[0]}"
