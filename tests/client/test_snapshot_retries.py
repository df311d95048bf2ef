"""Rule 39: only the answer with a snapshot's first key says how many keys are of one moment."""

import pytest

from kvstore.client import runs
from kvstore.cluster.operations import Absent
from kvstore.wire.protocol import Response, SnapshotResponse
from tests.support.client_bench import REFUSED, Bench

ABSENT = Absent()


class SnapshotBench(Bench):
    """Its node reads the first results at one moment, up to an error, if the request asks."""

    def reply(self, send, step, replies):
        reply = super().reply(send, step, replies)
        if type(reply) is not Response or not send.frame.snapshot or reply.results[0] == REFUSED:
            return reply
        count = [*reply.results, REFUSED].index(REFUSED)
        return SnapshotResponse(reply.id, reply.results, reply.leads, count)


@pytest.mark.parametrize(
    ("answers", "snapshot_count"),
    [
        ([[ABSENT] * 4], 4),
        ([[REFUSED] * 4, [ABSENT] * 4], 4),
        ([[ABSENT, REFUSED, REFUSED, REFUSED], [ABSENT] * 3], 1),
    ],
)
def test_r39_keys_that_are_read_later_do_not_extend_the_snapshot(answers, snapshot_count):
    bench = SnapshotBench()
    keys = [b"{tag}%d" % number for number in range(4)]
    read = bench.run(bench.core.read_snapshot(keys, bench.time + 5), *answers)
    assert read.outcomes == [ABSENT] * 4
    assert read.snapshot_count == snapshot_count


def test_r39_keys_beyond_one_request_are_each_read_once(monkeypatch):
    monkeypatch.setattr(runs, "REQUEST_OPERATIONS_MAX", 2)
    bench = SnapshotBench()
    keys = [b"{tag}%d" % number for number in range(4)]
    read = bench.run(bench.core.read_snapshot(keys, bench.time + 5), [ABSENT] * 2, [ABSENT] * 2)
    assert [op.key for request in bench.requests() for op in request.ops] == keys
    assert read.snapshot_count == 2
