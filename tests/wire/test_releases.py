"""The rule for mixed releases. `tests/process/releases/` tries it with real old programs."""

import subprocess

import pytest

import kvstore
from kvstore.wire.protocol import PROTOCOL_VERSION, Hello, Release, Welcome
from kvstore.wire.releases import THIS_RELEASE, release_conflict
from tests.support.earlier_release import LAST_RELEASE
from tests.support.paths import ROOT

RELEASE_0_13 = Release((0, 13), oldest_peer=(0, 12))
RELEASE_0_14 = Release((0, 14), oldest_peer=(0, 13))
RELEASE_1_0 = Release((1, 0), oldest_peer=(0, 14))

ADVICE = ". To skip a release, stop all nodes, and start the new one on their data"


def hello(release, role="node"):
    return Hello(PROTOCOL_VERSION, role, "", "", 1, "n1", release=release)


def welcome(release):
    return Welcome(PROTOCOL_VERSION, "", "", 2, "n2", release=release)


@pytest.mark.parametrize(
    ("old", "new"),
    [(RELEASE_0_13, RELEASE_0_14), (RELEASE_0_14, RELEASE_1_0)],
)
def test_consecutive_releases_work_together(old, new):
    assert release_conflict(hello(old), welcome(new)) == ""
    assert release_conflict(hello(new), welcome(old)) == ""


@pytest.mark.parametrize(
    ("caller", "node", "conflict"),
    [
        (
            hello(RELEASE_0_13, "client"),
            welcome(RELEASE_1_0),
            "the client runs release 0.13, but node 'n2' runs 1.0 and needs at least 0.14: "
            "upgrade the client",
        ),
        (
            hello(RELEASE_1_0, "client"),
            welcome(RELEASE_0_13),
            "node 'n2' runs release 0.13, but the client runs 1.0 and needs at least 0.14: "
            f"upgrade node 'n2'{ADVICE}",
        ),
        (
            hello(RELEASE_0_14),
            welcome(None),
            "node 'n2' runs release 0.12 or earlier, but node 'n1' runs 0.14 and needs at least "
            f"0.13: upgrade node 'n2'{ADVICE}",
        ),
        (
            hello(None),
            welcome(RELEASE_0_14),
            "node 'n1' runs release 0.12 or earlier, but node 'n2' runs 0.14 and needs at least "
            f"0.13: upgrade node 'n1'{ADVICE}",
        ),
    ],
)
def test_the_older_side_is_told_to_upgrade(caller, node, conflict):
    assert release_conflict(caller, node) == conflict


def test_this_release_works_with_exactly_the_last_one():
    show = ["git", "show", f"{LAST_RELEASE}:kvstore/__init__.py"]
    package = subprocess.run(show, cwd=ROOT, capture_output=True, text=True, check=False)
    if package.returncode:
        pytest.skip(f"the history of this checkout lacks release {LAST_RELEASE}")
    major, minor = THIS_RELEASE.oldest_peer
    assert f'__version__ = "{major}.{minor}.' in package.stdout


def test_the_handshake_names_this_release():
    major, minor = THIS_RELEASE.number
    assert kvstore.__version__.startswith(f"{major}.{minor}.")
