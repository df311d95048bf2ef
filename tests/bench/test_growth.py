"""The growth benchmark counts calls within a window, and compares clusters within each round."""

import asyncio
import os
import shutil
import sys
import time
from collections import Counter
from statistics import median

import pytest

from tests.bench.common.loops import PhaseFailed
from tests.bench.growth import real, simulated
from tests.bench.growth.report import growth_table
from tests.bench.growth.workloads import (
    ACCOUNTS,
    WORKLOADS,
    Load,
    Plan,
    Sample,
    Workload,
    check_total,
)
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.support.processes import cpu_us

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's CPU clocks")


def test_a_ratio_compares_the_clusters_within_one_round():
    first_round = [Sample("gets", 3, 100, 0.01, 0.9), Sample("gets", 6, 150, 0.02, 1.0)]
    slower_round = [Sample("gets", 6, 20, 0.3, 1.0), Sample("gets", 3, 10, 0.1, 1.0)]
    assert growth_table("", first_round + slower_round + first_round).splitlines()[2:] == [
        "| *ideal* | 2.0 | 1.0 |",
        "| gets | 1.5 (1.5 to 2.0) | 2.0 |",
    ]


@pytest.mark.parametrize("busy", [0.6, 3.0])
def test_the_table_names_a_result_that_one_core_has_not_limited(busy):
    samples = [Sample("gets", 3, 1, 1, 1.0), Sample("gets", 6, 1, 1, busy)]
    assert growth_table("", samples).endswith(f":\n\n- gets on 6 nodes: {100 * busy:.0f} %\n")


@pytest.mark.virtual_time
@pytest.mark.parametrize("call_s", [0.3, 7])
async def test_the_rate_is_right_also_if_calls_outlast_the_window(call_s):
    accounts = Counter()

    async def call(caller):
        accounts[tuple(caller.accounts)] += 1
        await asyncio.sleep(call_s)

    load = Load(Workload("sleep", call, callers_per_node=2), 3, time.monotonic, window_s=1, seed=0)
    await asyncio.gather(*(load.keep_calling(None, number) for number in range(load.callers)))
    sample = load.sample([7, 1, 1], [7.1, 1.5, 1.2])
    assert sample.calls_per_s == pytest.approx(6 / call_s, rel=0.01)
    assert sample.median_latency_s == pytest.approx(call_s, rel=0.01)
    assert sample.busy == pytest.approx(0.5)
    assert sorted(account for own in accounts for account in own) == sorted(ACCOUNTS)


def test_the_cpu_clock_is_that_of_the_process():
    before_us = time.process_time_ns() / 1_000
    assert before_us <= cpu_us(os.getpid()) <= time.process_time_ns() / 1_000


@pytest.mark.long
def test_half_a_transfer_fails_the_run():
    cluster = CalmCluster(8, nodes=1)
    client = cluster.caller.client
    cluster.call(client.put_many(dict.fromkeys(ACCOUNTS, 0) | {ACCOUNTS[7]: -1}))
    with pytest.raises(PhaseFailed, match="-1 instead of 0"):
        cluster.call(check_total(client))


@pytest.mark.long
def test_every_workload_keeps_simulated_nodes_busy():
    samples = simulated.measure_simulated(Plan(sizes=[3], rounds=1, window_s=0.05))
    assert [sample.workload for sample in samples] == [each.name for each in WORKLOADS]
    assert all(sample.calls_per_s > 0 and 0.7 < sample.busy < 1.5 for sample in samples), samples


@pytest.mark.long
@pytest.mark.longest
@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_real_nodes_get_no_more_than_their_core(tmp_path):
    samples = real.measure_real(Plan(sizes=[3], rounds=1, window_s=0.2), tmp_path)
    assert [sample.workload for sample in samples] == [each.name for each in WORKLOADS]
    assert all(sample.calls_per_s > 0 for sample in samples), samples
    assert median(sample.busy for sample in samples) < 1.3, samples
