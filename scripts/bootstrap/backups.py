"""The backup services on the first node's machine, and their record in DIR/backups.json.

The machine's own files say where the backups go, because the operator may edit them. The record is
for the machine that takes over when the first one is replaced or leaves. It has each service's
folder, and the names of its ``AWS_*`` variables, but not their values.
"""

import json
import os
import time
from pathlib import Path
from typing import Final, TypedDict

from kvstore.system.paths import exists, is_file
from scripts.bootstrap.administrator import Administrator
from scripts.bootstrap.install_node import BackupKind
from scripts.bootstrap.machines import MachineError
from scripts.bootstrap.options import Node, Options
from scripts.bootstrap.remembered import write_private
from scripts.bootstrap.services import Services

BACKUP_FOLDER: Final = "/var/backups/ringkv"
BUCKET_VARIABLES: Final = (
    *("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_EC2_METADATA_DISABLED"),
    *("AWS_DEFAULT_REGION", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"),
    "AWS_CA_BUNDLE",
)
"""The operator's variables that a backup service gets for a folder in a bucket."""


class Destination(TypedDict):
    """Where a backup service saves, and which of the `BUCKET_VARIABLES` it needs for that."""

    folder: str
    variables: list[str]


class Backups:
    """Installs and updates the backup services."""

    def __init__(
        self, options: Options, services: Services, administrator: Administrator, *, has_certs: bool
    ) -> None:
        self._options = options
        self._services = services
        self._administrator = administrator
        self._has_certs = has_certs
        self._file = options.dir / "backups.json"

    def install(self, node: Node, url: str) -> None:
        """Let a node's machine save nightly backups, and continuous ones if they are wanted."""
        if steps := self._install(node, url, "backup", self._options.backup):
            print(f"{node.name} saves a backup every night", *steps, sep="\n  ")
        if steps := self._install(node, url, "continuous-backup", self._options.continuous_backup):
            print(f"{node.name} has the service ringkv-continuous-backup", *steps, sep="\n  ")
            print("Check that `kvstore status` shows its newest point after the first full copy")
        self.remember(node)

    def remember(self, node: Node) -> None:
        """Record where a node's machine saves its backups. A disabled service is forgotten."""
        record = self._record()
        kinds: tuple[BackupKind, ...] = ("backup", "continuous-backup")
        for kind in kinds:
            variables = self._services.backup_variables(node, kind)
            if not variables:
                continue
            names: list[str] = [name for name in BUCKET_VARIABLES if name in variables]
            record[kind] = Destination(folder=variables["FOLDER"], variables=names)
            if kind == "continuous-backup" and not self._services.is_enabled(node, kind):
                del record[kind]
        if not self._options.dry_run:
            write_private(self._file, record)

    def _record(self) -> dict[str, Destination]:
        try:
            return dict(json.loads(self._file.read_bytes())) if exists(self._file) else {}
        except (ValueError, TypeError) as error:
            raise MachineError(
                f"{self._file} is damaged ({error}): remove it, and give the backup options again"
            ) from None

    def _recall(self, node: Node, kind: BackupKind) -> str:
        """Return the folder of the machine that ran this service before; empty if none did."""
        earlier = self._record().get(kind)
        if earlier is None:
            return ""
        if missing := [name for name in earlier["variables"] if not os.environ.get(name)]:
            raise MachineError(
                f"{node.name} cannot take over the backups to {earlier['folder']} without "
                f"{', '.join(missing)}. Set these variables and run the script without options, "
                f"or name the destination with --{kind}"
            )
        return earlier["folder"]

    def _install(self, node: Node, url: str, kind: BackupKind, folder: str) -> list[str]:
        """Install or update a backup service, and return the steps. ``folder`` may be empty."""
        is_new = not self._services.backup_variables(node, kind)
        if is_new and not folder:
            folder = self._recall(node, kind) or (BACKUP_FOLDER if kind == "backup" else "")
            if not folder:
                return []
        environment = {"KVSTORE_URL": url}
        if folder:
            environment["FOLDER"] = folder
        if folder.startswith("s3://"):
            given = {name: os.environ[name] for name in BUCKET_VARIABLES if os.environ.get(name)}
            if "AWS_CA_BUNDLE" in given and not _is_readable_file(given["AWS_CA_BUNDLE"]):
                print(f"AWS_CA_BUNDLE is ignored: {given.pop('AWS_CA_BUNDLE')} cannot be read")
            environment |= given
            print(f"{node.name} gets these variables for the bucket: {', '.join(given) or 'none'}")
        if is_new and self._has_certs:
            name = f"{kind}-{node.name}-{time.time():.0f}"
            environment["KVSTORE_CERTS"] = "/etc/ringkv/certs"
            environment["KVSTORE_TOKEN"] = self._administrator.make_token(url, name, "--backup")
        return self._services.set_backup(node, kind, environment).splitlines()


def _is_readable_file(name: str) -> bool:
    path = Path(name).expanduser()
    return os.access(path, os.R_OK) and is_file(path)
