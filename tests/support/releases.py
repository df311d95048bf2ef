"""The source of an earlier release, from the history."""

from contextlib import suppress

import pytest

from kvstore.errors import SetupError
from tests.support import earlier_release

_sources = {}


def source_of(release, directory):
    """Return the source of a release, or skip the test if the history lacks it.

    A worker's first call for a release unpacks it into `directory`. All workers then share one
    copy, because compiling it takes seconds.
    """
    if release not in _sources:
        try:
            _sources[release] = _first_copy(release, earlier_release.source_of(release, directory))
        except SetupError as error:
            pytest.skip(str(error))
    return _sources[release]


def _first_copy(release, source):
    """Return the copy of the xdist worker that unpacked the release first."""
    worker = next((each for each in source.parents if each.name.startswith("popen-gw")), None)
    if worker is None:
        return source
    link = worker.with_name(f"release-{release}")
    with suppress(OSError):  # the link exists, or Windows forbids links
        link.symlink_to(source)
    return link.resolve() if link.exists() else source
