"""Parses the URLs of backup folders.

The bootstrap script imports this module, so it needs only the standard library.
"""

import re
from urllib.request import url2pathname

from kvstore.errors import BadRequest


def parse_file_url(url: str) -> str:
    """Return the path that a ``file://`` URL names, or raise `BadRequest`."""
    path = url.removeprefix("file://").removeprefix("localhost")
    if not path.startswith("/"):
        raise BadRequest("a file:// URL needs an absolute path, as in file:///var/backups")
    return url2pathname(path)


def parse_bucket_url(url: str) -> tuple[str, str]:
    """Return the bucket and the key prefix that an ``s3://`` URL names, or raise `BadRequest`."""
    bucket, _, path = url.removeprefix("s3://").partition("/")
    if not re.fullmatch(r"[\w.-]+", bucket) or "?" in path:
        raise BadRequest(
            "write s3://BUCKET/PATH, without credentials or options. Set those in "
            "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL"
        )
    return bucket, "".join(f"{part}/" for part in path.split("/") if part)
