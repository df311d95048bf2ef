"""The responses of routed requests leave the node here, and are counted."""

from collections.abc import Sequence
from time import perf_counter

from kvstore.cluster.operations import READS, Get, Result, Scan
from kvstore.common.traffic import FROM_OTHER_NODES, Traffic
from kvstore.node.ports.request_metrics import OPERATIONS, outcome_of
from kvstore.node.ports.sampler import Sampler
from kvstore.node.ports.slow_calls import SlowCalls
from kvstore.node.roster import Roster
from kvstore.node.routing.pending_request import Caller, PendingRequest
from kvstore.wire.protocol import Response, SnapshotResponse


class Responder:
    """Sends the responses of completed requests."""

    def __init__(
        self, *, roster: Roster, traffic: Traffic, sampler: Sampler, slow_calls: SlowCalls
    ) -> None:
        self._roster = roster
        self._traffic = traffic
        self._sampler = sampler
        self._slow_calls = slow_calls

    def answer(self, done: Sequence[PendingRequest]) -> None:
        """Send the responses of completed requests, grouped by caller, and record metrics."""
        answers: dict[Caller, list[Response]] = {}
        counts: dict[tuple[str, str, str, float], int] = {}
        is_sampling = self._sampler.is_on
        slow_before = perf_counter() - self._slow_calls.threshold_s
        for pending in done:
            request = pending.request
            caller = pending.caller
            gate = pending.gate
            response = Response(request.id, pending.results, pending.leads)  # type: ignore[arg-type]
            ops = request.ops
            if ops and caller.entry_point != FROM_OTHER_NODES and not request.system:
                if len(ops) > 1:
                    kinds = [*map(type, ops)]
                    gets, scans = kinds.count(Get), kinds.count(Scan)
                    self._traffic.reads += gets + (scans > 0)
                    self._traffic.writes += len(ops) - gets - scans
                elif type(ops[0]) in READS:
                    self._traffic.reads += 1
                else:
                    self._traffic.writes += 1
            if is_sampling or pending.begun < slow_before:
                self._observe(pending, response.results)
            if gate is not None:
                response = gate.answer(response)
                ops = gate.asked
            if request.snapshot and pending.snapshot_count and not (gate and gate.refusals):  # R39
                response = SnapshotResponse(
                    request.id, response.results, response.leads, pending.snapshot_count
                )
            if caller in answers:
                answers[caller].append(response)
            else:
                answers[caller] = [response]
            if caller.entry_point:
                operation = OPERATIONS[type(ops[0])] if len(ops) == 1 else "batch"
                kind = caller.entry_point, operation, outcome_of(response.results), pending.begun
                counts[kind] = counts.get(kind, 0) + 1
        for caller, responses in answers.items():
            caller.answer(responses)
        now = perf_counter()
        for (entry_point, operation, outcome, begun), count in counts.items():
            self._traffic.tallies[entry_point, operation].add(outcome, now - begun, count)

    def _observe(self, pending: PendingRequest, results: list[Result]) -> None:
        """Show a client's completed request to the sampler and to the log of slow calls."""
        access = pending.caller.access
        request = pending.request
        was_executed = request.ops and self._roster.is_member
        if not access.address or request.system or not was_executed:
            return
        if self._sampler.is_on:
            self._sampler.add(access, request.ops, results)
        seconds = perf_counter() - pending.begun
        if seconds > self._slow_calls.threshold_s:
            self._slow_calls.add(access, request.ops, results, seconds)
