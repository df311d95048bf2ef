"""Opens the kind of backup folder that a path or URL names."""

import os
import re
from collections.abc import Callable
from pathlib import Path

from kvstore.backup.folders.cluster import ClusterFolder
from kvstore.backup.folders.local import LocalFolder
from kvstore.backup.folders.protocol import BackupFolder
from kvstore.backup.folders.urls import parse_bucket_url, parse_file_url
from kvstore.client import connect
from kvstore.common.names import is_url
from kvstore.common.setting_values import user_path
from kvstore.errors import TOKEN_PATTERN, BadRequest, SetupError
from kvstore.system.paths import is_file


def open_folder(
    place: str, warn: Callable[[str], None] = lambda _: None, *, waits: bool = True
) -> BackupFolder:
    """Open a folder by its path, ``file:///PATH``, ``s3://BUCKET/PATH`` or ``kv://HOST/PREFIX``.

    ``warn`` is called if an earlier release has written backups for this URL into a local folder,
    and for problems of the folder's server. With ``waits``, requests to a bucket are retried for a
    minute during an outage.

    Raises:
        KVError: the address is not valid, or the cluster does not answer.
    """
    if not is_url(place):
        return _open_local(place)
    scheme = place.partition("://")[0]  # errors omit the rest, which may contain a password
    if scheme == "kv":
        return _open_in_cluster(place, warn)
    hint = ""
    if os.path.isdir(place):
        hint = (
            "Releases up to 0.6 treated this URL as a local path, and that folder exists. "
            f"To reach its backups, use ./{Path(place)}"
        )
    if scheme not in ("s3", "file"):
        raise BadRequest(
            f"{scheme}:// is not supported for backups: use the path of a folder, "
            f"s3://BUCKET/PATH or kv://HOST/PREFIX. {hint}".removesuffix(". ")
        )
    if hint:
        warn(hint)
    return (
        _open_in_bucket(place, warn, waits=waits)
        if scheme == "s3"
        else _open_local(parse_file_url(place))
    )


def _open_local(path: str) -> BackupFolder:
    if not path:
        raise BadRequest("the backup folder has an empty name")
    if re.search(f"{TOKEN_PATTERN}@", path):  # it would become the name of a folder
        raise BadRequest(f"{path} has a token, but is not a URL: write kv://TOKEN@HOST/PREFIX")
    if is_file(Path(path)):
        raise BadRequest(f"{path} is a file, and a backup needs a folder")
    return LocalFolder(user_path(path))


def _open_in_bucket(url: str, warn: Callable[[str], None], *, waits: bool) -> BackupFolder:
    bucket, prefix = parse_bucket_url(url)
    try:
        from kvstore.backup.folders.bucket import BucketFolder
    except ImportError as error:
        raise SetupError(
            f"s3:// needs an optional package ({error}): pip install 'ringkv[s3]'"
        ) from None
    return BucketFolder(bucket, prefix, warn, waits=waits)


def _open_in_cluster(place: str, warn: Callable[[str], None]) -> BackupFolder:
    address, _, options = place.partition("?")
    hosts, _, prefix = address.removeprefix("kv://").partition("/")
    client = connect(f"kv://{hosts}" + (f"/?{options}" if options else ""))
    return ClusterFolder(client, prefix.rstrip("/") + "/" if prefix else "backup/", warn)
