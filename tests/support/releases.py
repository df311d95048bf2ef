"""The source of an earlier release, from the history."""

import pytest

from kvstore.errors import SetupError
from scripts.common import earlier_release


def source_of(release, directory):
    """Unpack the source of a release, or skip the test if the history lacks it."""
    try:
        return earlier_release.source_of(release, directory)
    except SetupError as error:
        pytest.skip(str(error))
