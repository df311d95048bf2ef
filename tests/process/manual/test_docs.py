"""The blocks of the README and of the manual run as they are pasted, against real nodes.

Each `python` and `bash` block of these pages is meant for somebody who has `make run` in another
terminal. The Python blocks of a page share their names, as in one session. A `text` block behind a
block is what it prints; ``...`` stands for anything. Blocks of other kinds are not run.

`test_growing` runs the Python guides, one after the other on the store of the tutorial.
"""

import os
import re
import sys
import urllib.request
from pathlib import Path

import pytest

import kvstore
from tests.support.doc_blocks import run_page
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S

PAGES = (
    "README.md",
    pytest.param("docs/start/first-cluster.md", marks=pytest.mark.long),
    pytest.param("docs/use/cli.md", marks=pytest.mark.long),
    pytest.param("docs/use/http.md", marks=pytest.mark.long),
    pytest.param("docs/operate/backup.md", marks=pytest.mark.long),
    pytest.param("docs/reference/key-encoding.md", marks=pytest.mark.long),
)

CITIES = {
    "city:2950159": {"name": "Berlin", "countrycode": "DE", "population": 3_426_354},
    "city:2988507": {"name": "Paris", "countrycode": "FR", "population": 2_138_551},
    "city:3117735": {"name": "Madrid", "countrycode": "ES", "population": 3_255_944},
}
"""In place of the 34,006 that `make run` loads."""


@pytest.mark.parametrize("page", PAGES)
def test_every_block_runs(page, fresh, tmp_path, monkeypatch):
    (tmp_path / "var").symlink_to(fresh.nodes[0].directory.parent)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVSTORE_URL", fresh.url)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    with kvstore.connect() as db:
        db.put_many(CITIES)
    run_page(page, fresh)


def test_links_lead_to_a_page_and_a_heading():
    pages = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), ROOT / "tests/README.md"]
    for page in pages:
        for link in re.findall(r"\]\((?!https?:)([^)]+)\)", without_code(page)):
            path, _, heading = link.partition("#")
            target = page.parent / path if path else page
            assert target.exists(), f"{page.name}: {link}"
            assert not heading or heading in headings(target), f"{page.name}: {link}"


def test_alert_rules_name_metrics_that_exist(fresh):
    url = f"http://127.0.0.1:{fresh.nodes[0].http_port}/metrics"
    with urllib.request.urlopen(url, timeout=WAIT_S) as answer:
        families = set(re.findall(r"^# TYPE (\w+)", answer.read().decode(), re.MULTILINE))
    pages = (ROOT / "docs/operate/monitoring.md", ROOT / "deploy/prometheus/ringkv-rules.yml")
    named = {name for page in pages for name in re.findall(r"\bkvstore_\w+", page.read_text())}
    # Only nodes with certificates have these.
    named -= {"kvstore_certificate_expiry_seconds", "kvstore_authority_expiry_seconds"}
    assert {name.removesuffix("_bucket") for name in named} <= families


def without_code(page):
    return re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)


def headings(page):
    """The headings of a page as links name them."""
    lines = re.findall(r"^#+ (.*)$", without_code(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", line.lower()).replace(" ", "-") for line in lines}
