"""The check of Redis reads finds planted bugs, and passes beside release 0.10."""

import pytest

from scripts.common.earlier_release import RELEASE_0_10, running_from
from tests.nemesis.redis_reads import SLOW_FSYNCS, SLOW_READS, running_bank
from tests.support.releases import source_of

pytestmark = pytest.mark.long

THIS_RELEASE = ()


@pytest.fixture
def release_0_10(tmp_path):
    return running_from(source_of(RELEASE_0_10, tmp_path / "source"))


@pytest.mark.parametrize(
    ("plant", "fault"),
    [("snapshot_in_slices", SLOW_READS), ("snapshot_from_two_answers", SLOW_FSYNCS)],
)
async def test_a_planted_bug_is_found(tmp_path, plant, fault):
    longer = fault._replace(calls_min=5 * fault.calls_min)  # it ends at the first wrong read
    with running_bank(tmp_path, plant=plant, nodes=[THIS_RELEASE]) as bank:
        assert await bank.wrong_reads(longer)


async def test_a_released_gateway_is_right_with_new_nodes(tmp_path, release_0_10):
    with running_bank(tmp_path, nodes=[THIS_RELEASE], reader=release_0_10) as bank:
        assert await bank.wrong_reads(SLOW_READS) == []


async def test_a_new_gateway_is_right_with_released_nodes(tmp_path, release_0_10):
    with running_bank(tmp_path, nodes=[release_0_10]) as bank:
        assert await bank.wrong_reads(SLOW_READS._replace(calls_min=4)) == []
