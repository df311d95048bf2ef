"""The errors of failed calls: what happened, to which key, and whether anything was written."""

from typing import Any
from zlib import crc32

import pytest

from kvstore.client import flows, many
from kvstore.client.core import Unsettled
from kvstore.client.exchange import Flow
from kvstore.client.outcomes import error_of, value_of, values_of
from kvstore.client.scanning.walk import Walk, checked_prefix
from kvstore.cluster.ballot import Ballot
from kvstore.cluster.operations import Code, Failed
from kvstore.cluster.records import are_intact, encode_record, is_intact, pack_version
from kvstore.errors import BadRequest, CorruptValue, KVError
from tests.support.client_bench import REFUSED, Bench

REPEATED = [Code.UNAVAILABLE, Code.OVERLOADED, Code.DEADLINE]


@pytest.mark.parametrize("code", REPEATED)
@pytest.mark.parametrize("detail", ["no quorum", "no quorum; nothing was written"])
def test_a_refused_write_says_once_that_nothing_was_written(code: Code, detail: str) -> None:
    message = str(error_of(Failed(code, detail, 50), "put of 'k'"))
    assert message.startswith("put of 'k': no quorum; nothing was written; try ")


def test_a_write_that_may_have_happened_is_not_reported_as_unwritten() -> None:
    """The result of the last attempt does not tell what the earlier ones did."""
    last = "no quorum; nothing was written"
    message = str(error_of(Unsettled("1-2", last), "incr of 'k'"))
    assert message.startswith(
        "incr of 'k': the write may have happened, or may yet happen (no quorum); "
    )


@pytest.mark.parametrize("code", REPEATED)
def test_the_message_for_a_refused_read_does_not_mention_writing(code: Code) -> None:
    message = str(error_of(Failed(code, "no quorum", 50), "get of 'k'", reads=True))
    assert message.startswith("get of 'k': no quorum; try ")
    assert "written" not in message


def test_many_records_are_decoded_as_if_one_by_one() -> None:
    version = pack_version(Ballot(1, 2), 3)
    records = [
        encode_record(version, b"\x01"),
        encode_record(version, b"\xc4\x01a", "text/plain"),
        encode_record(version, b"\xa1b", "text/plain", 1_700_000_000_000),
        encode_record(version, b"\xc0", "", 1_700_000_000_000),
    ]
    assert values_of([]) == []
    assert (
        values_of(records) == [value_of(record, "k") for record in records] == [1, b"a", "b", None]
    )
    unknown = b"\x02" + records[0][5:]
    bad = (b"", bytes(4), records[0][:-1], records[1][:5] + b"\0" + records[1][6:])
    for record in (*bad, crc32(unknown).to_bytes(4, "big") + unknown):
        assert are_intact([*records, record]) == is_intact(record)
        with pytest.raises(CorruptValue):
            values_of([*records, record])


def test_no_error_of_a_read_mentions_writing() -> None:
    bench = Bench()
    core, deadline = bench.core, bench.time + 0.5
    reads: list[Flow[Any]] = [
        flows.get(core, deadline, "k", None, "linearizable"),
        flows.get_entry(core, deadline, "k", "eventual"),
        many.get_many(core, deadline, ["k"], "linearizable"),
    ]
    for flow in reads:
        bench.time = 100.0
        script = iter(lambda: REFUSED, None)
        bench.reply = lambda send, step, _, script=script: Bench.reply(  # type: ignore[method-assign, misc]
            bench, send, step, [next(script)]
        )
        with pytest.raises(KVError) as caught:
            bench.run(flow)
        errors = getattr(caught.value, "errors", {}).values()
        assert "written" not in " ".join(map(str, (caught.value, *errors)))


def test_the_error_of_a_scan_names_its_prefix_as_given() -> None:
    bench = Bench()
    walk = Walk(bench.core, "{city}:", values=False)
    with pytest.raises(KVError, match=r"^scan of '\{city\}:' in slot"):
        bench.run(walk.next_page(bench.time + 0.5, 10), [Failed(Code.CORRUPT, "damaged")])


@pytest.mark.parametrize("prefix", ["\ud800", "k" * 4_097, None, 0])
def test_a_prefix_that_no_key_can_have_is_a_bad_request(prefix: Any) -> None:
    with pytest.raises(BadRequest):
        checked_prefix(prefix)
