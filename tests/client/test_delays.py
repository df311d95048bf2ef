"""Calls that keep waiting, or keep running out of time, log the cause."""

import pytest

from kvstore.client import flows
from kvstore.client.delays import QUIET_S, REPEAT_S
from kvstore.errors import Unavailable
from tests.support.client_bench import REFUSED, Bench


class Outage(Bench):
    """Every node refuses every request."""

    def reply(self, send, step, replies):
        return super().reply(send, step, [REFUSED])

    def fail(self, timeout_s):
        with pytest.raises(Unavailable):
            self.run(flows.put(self.core, self.time + timeout_s, "k", 1))


def test_a_call_with_the_default_timeout_only_raises(caplog):
    Outage().fail(timeout_s=QUIET_S)
    assert caplog.messages == []


def test_a_long_call_logs_the_cause_now_and_then(caplog):
    Outage().fail(timeout_s=2 * REPEAT_S)
    assert caplog.messages == [
        "the client has been retrying for 5 s: no quorum",
        "the client has been retrying for 35 s: no quorum",
    ]


def test_a_caller_that_repeats_failed_calls_causes_one_warning(caplog):
    outage = Outage()
    for _ in range(10):
        outage.fail(timeout_s=2)
    assert caplog.messages == ["the client has been running into timeouts for 6 s: no quorum"]


def test_rare_timeouts_do_not_add_up_to_a_warning(caplog):
    outage = Outage()
    for _ in range(3):
        outage.fail(timeout_s=2)
        outage.time += REPEAT_S
    assert caplog.messages == []


def test_a_client_inside_a_node_logs_nothing_because_a_cause_may_name_a_key(caplog):
    outage = Outage()
    outage.core.token_aware = False
    for _ in range(2):
        outage.fail(timeout_s=REPEAT_S)
    assert caplog.messages == []
