"""The data directory of several processes (`kvstore serve --processes`).

Process 0 has the directory itself, so an existing node keeps its data where it is. Process i has
the subdirectory ``i``, which is an ordinary data directory too. The supervisor writes the file
``PROCESSES``, which the bootstrap script and the image's health check also read.
"""

from pathlib import Path
from typing import Annotated, Final

import msgspec

from kvstore.storage.datadir import DataDirError, has_store
from kvstore.system.files import replacing
from kvstore.system.paths import matching

_RECORD: Final = "PROCESSES"


class ProcessRecord(msgspec.Struct, frozen=True):
    """The content of the file ``PROCESSES``, in which the supervisor records its node processes.

    It says how many processes the machine runs, and which of them have left the cluster.
    """

    count: Annotated[int, msgspec.Meta(ge=1)]
    """Number of processes at the last start. ``--processes auto`` keeps it."""
    left: tuple[int, ...] = ()
    """Processes whose nodes have left the cluster, so that nobody should wait for them."""


def process_dir(data_dir: Path, number: int) -> Path:
    """Return the data directory of node process ``number`` on a machine that runs several.

    Process 0 uses ``data_dir`` itself, and the others use numbered subdirectories.
    """
    return data_dir / str(number) if number else data_dir


def read_record(data_dir: Path) -> ProcessRecord | None:
    """Read the ``PROCESSES`` file; None if no supervisor has used this directory.

    Raises:
        DataDirError: the file is damaged.
    """
    file = data_dir / _RECORD
    try:
        return msgspec.json.decode(file.read_bytes(), type=ProcessRecord)
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return None  # whoever opens the directory reports what is wrong with it
    except (OSError, msgspec.DecodeError) as error:
        raise DataDirError(
            f"{file} cannot be read ({error}). Remove this file, and start with the number of "
            "processes that ran before: --processes N"
        ) from error


def write_record(data_dir: Path, record: ProcessRecord) -> None:
    """Replace the ``PROCESSES`` file, atomically and durably."""
    with replacing(data_dir / _RECORD, 0o600, durably=True) as file:
        file.write(msgspec.json.encode(record) + b"\n")


def further_stores(data_dir: Path) -> dict[int, Path]:
    """Return the data directories of this machine's additional node processes, by number.

    Process 0, and directories in which no store was created, are left out.
    """
    folders = filter(has_store, matching(data_dir, "[1-9]*"))
    return dict(sorted((int(path.name), path) for path in folders if path.name.isdecimal()))
