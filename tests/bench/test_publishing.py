"""A benchmark saves its full table, and finds the place of its excerpt in the manual."""

import ast
import json
import re
from contextlib import nullcontext
from types import SimpleNamespace

import click
import pytest
from click.testing import CliRunner

from tests.bench.common.excerpts import EXCERPTS
from tests.bench.common.page import block_of, excerpt_of, publish, table, tables_in
from tests.bench.faults import failover, large_slot, routines, scenarios
from tests.bench.size.__main__ import publish_kept
from tests.support.paths import ROOT

PAUSES = SimpleNamespace(gap_ms=7, longest_ms=1_200, slot_gap_ms=9, errors=0)


def test_the_manual_gets_an_excerpt_and_build_gets_everything(checkout):
    page = checkout / "docs/benchmarks/faults.md"
    figures = table(["", "lost", "frozen"], [["watch", "1", "2"], ["watch, relayed", "3", "4"]])
    publish(page, "stalls", figures, "One run.", origin="Measured here.")
    footer = "\nMeasured here. One run.\n"
    assert block_of(page.read_text(), "stalls") == table(["", "lost"], [["watch", "1"]]) + footer
    assert (checkout / "build/stalls.md").read_text() == figures + footer


def test_a_page_without_the_block_loses_no_results(checkout):
    with pytest.raises(click.ClickException, match="no <!-- new -->"):
        publish(checkout / "README.md", "new", "a figure")
    assert "a figure" in (checkout / "build/new.md").read_text()


def test_each_excerpt_has_one_block_with_all_its_columns():
    manual = "".join(page.read_text() for page in ROOT.glob("docs/benchmarks/*.md"))
    for mark, excerpt in EXCERPTS.items():
        assert manual.count(f"<!-- {mark} -->") == 1, mark
        block = block_of(manual, mark)
        [[headings, *rows]] = tables_in(block)
        assert rows, mark
        assert set(excerpt.columns) <= set(headings), mark
        assert excerpt_of(block, excerpt) in block, mark


def test_each_benchmark_finds_its_blocks_in_the_page_that_make_gives_it():
    makefile = (ROOT / "Makefile").read_text()
    commands = re.findall(r"^bench\.\w+ := (\S+) .*--page (\S+)", makefile, re.MULTILINE)
    assert commands
    for module, page in commands:
        path = ROOT / module.replace(".", "/")
        source = (path / "__main__.py" if path.is_dir() else path.with_suffix(".py")).read_text()
        for call in ast.walk(ast.parse(source)):
            match call:
                case ast.Call(
                    func=ast.Name(id="publish" | "publish_columns"),
                    args=[ast.Name() | ast.IfExp(), ast.Constant(value=mark), *_],
                ):
                    assert f"<!-- {mark} -->" in (ROOT / page).read_text(), module


def test_sizes_are_published_with_the_origin_of_their_results(checkout):
    page = checkout / "docs/benchmarks/size.md"
    result = {"source": "Measured earlier.", "figures": {"get, CPU µs": 36, "get, p99 ms": 1}}
    for store in ("node", "embedded", "large"):
        (checkout / store).mkdir()
        (checkout / store / "1000.json").write_text(json.dumps(result))
    publish_kept(page, checkout)
    assert page.read_text().count("| get, CPU µs | 36 |\n\nMeasured earlier.\n") == 2
    assert "| get, p99 ms | 1 |" in (checkout / "build/size-embedded.md").read_text()


def test_failovers_and_routines_are_published(checkout, monkeypatch):
    page = checkout / "docs/benchmarks/faults.md"
    for module in (failover, routines):
        monkeypatch.setattr(module, "measuring", lambda *_: nullcontext(checkout))
    pauses = scenarios.table(SimpleNamespace(observations={"freeze": [PAUSES]}))
    monkeypatch.setattr(failover, "faults", lambda *_, tls: pauses)
    monkeypatch.setattr(failover, "recovery", lambda *_, tls: "a restart")
    monkeypatch.setattr(failover, "new_cluster", lambda *_: None)
    monkeypatch.setattr(large_slot, "measure", lambda *_: [["100", "no fault", *"1234567"]])
    found = routines.Findings([routines.Row("upgrade", PAUSES, "")], 10, [], [])
    monkeypatch.setattr(routines.network_namespaces, "available", lambda: True)
    monkeypatch.setattr(routines, "run", lambda *_: found)
    for command in (failover.bench, routines.main):
        assert CliRunner().invoke(command, ["--page", str(page)]).exit_code == 0
    for row in ("freeze | 7 | 1,200", "100 | no fault | 1 | 5 | 6", "upgrade | 7 | 1,200"):
        assert f"| {row} |\n" in page.read_text()
