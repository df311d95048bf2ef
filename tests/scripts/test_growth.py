"""The growth benchmark gives each cluster the same calls, and compares them within each round."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections import Counter
from dataclasses import replace

import pytest

from scripts.growth.report import BUSIEST, TOTAL, cost_table
from scripts.growth.rounds import Sample, cpu_us, loaded_cluster
from scripts.growth.workloads import WORKLOADS, Workload

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's CPU clocks")


def test_a_ratio_compares_the_clusters_within_one_round():
    first_round = [Sample("get", [10, 20, 10]), Sample("get", [10] * 6)]
    slower_round = [Sample("get", [30] * 6), Sample("get", [40, 40, 40])]
    samples = first_round + slower_round + first_round
    assert cost_table(samples, BUSIEST).splitlines()[2:] == [
        "| *ideal* |  | 0.50 |",
        "| get | 20 | 0.50 (0.50 to 0.75) |",
    ]
    assert cost_table(samples, TOTAL).splitlines()[2:] == [
        "| *ideal* |  | 1.00 |",
        "| get | 40 | 1.50 (1.50 to 1.50) |",
    ]


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("limits", "expected", "seconds"),
    [
        ({"callers": 1}, {"a": 12}, 12),
        ({"callers": 4}, {"a": 6, "b": 6}, 3),
        ({"callers": 4, "per_second": 0.5}, {"a": 6, "b": 6}, 23),
    ],
)
async def test_the_callers_share_the_calls_the_clients_and_the_rate(limits, expected, seconds):
    calls = Counter()

    async def call(client):
        calls[client] += 1
        await asyncio.sleep(1)

    begun = time.monotonic()
    await Workload("count", call, calls=12, **limits).run(["a", "b"])
    assert calls == expected
    assert time.monotonic() - begun == pytest.approx(seconds, abs=0.1)


def test_the_cpu_clock_is_that_of_the_process():
    before_us = time.process_time_ns() / 1_000
    assert before_us <= cpu_us(os.getpid()) <= time.process_time_ns() / 1_000


@pytest.mark.long
def test_every_workload_runs_on_real_nodes(tmp_path):
    with loaded_cluster(tmp_path, nodes=3) as cluster:
        for workload in WORKLOADS:
            sample = cluster.measure(replace(workload, calls=2))
            assert sum(sample.nodes_us) > 0
