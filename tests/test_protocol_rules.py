"""Each cited rule of the protocol exists, and the index of rules names files that exist."""

import re

import pytest

from tests.support.paths import ROOT

INTERNALS = ROOT / "docs/internals"
PAGES = ("protocol.md", "transactions.md")
CITATION = re.compile(
    r"(?:\bR|\btest_r|\b[Rr]ules?[\s#]+)"
    r"(\d+(?:(?:,|[\s#]+(?:and|or|to))[\s#]+\d+)*)(?![^\W_])"
)
MISSING = 999


@pytest.fixture(scope="module")
def rules():
    """The numbers in the headings of the rules, in order."""
    text = "".join((INTERNALS / page).read_text("utf-8") for page in PAGES)
    return sorted(map(int, re.findall(r"^### R(\d+)\. ", text, re.MULTILINE)))


@pytest.fixture
def index():
    return (INTERNALS / "protocol.md").read_text("utf-8").partition("## Index of rules")[2]


def unknown_rules(text, rules):
    cited = re.findall(r"\d+", " ".join(CITATION.findall(text)))
    return set(map(int, cited)) - set(rules)


def complete_rows(index):
    """Return the rules whose row names a module and a test, and only files that exist."""
    rows = re.findall(r"^\| \[R(\d+)\. .* \| (`.+`) \| (`tests/.+`) \|$", index, re.MULTILINE)
    return [
        int(rule)
        for rule, modules, tests in rows
        if all((ROOT / path).is_file() for path in re.findall("`(.+?)`", modules + tests))
    ]


def test_each_rule_has_one_heading(rules):
    assert rules == list(range(1, rules[-1] + 1))


@pytest.mark.long
@pytest.mark.parametrize("folder", ["cluster", "kvstore", "scripts", "tests", "docs"])
def test_each_cited_rule_exists(folder, rules):
    files = [file for file in (ROOT / folder).rglob("*") if file.suffix in (".py", ".c", ".md")]
    assert files
    unknown = {file: unknown_rules(file.read_text("utf-8"), rules) for file in files}
    assert {file: numbers for file, numbers in unknown.items() if numbers} == {}


@pytest.mark.parametrize(
    "citation", ["# R{}: why", "Rule\n    # {}.", "rules 1, 2 and {}", "def test_r{}_holds():"]
)
def test_a_planted_citation_is_found(citation, rules):
    assert unknown_rules(citation.format(MISSING), rules) == {MISSING}


def test_the_index_has_a_module_and_a_test_for_each_rule(index, rules):
    assert complete_rows(index) == rules


@pytest.mark.parametrize("folder", ["`cluster/", "`tests/"])
def test_a_planted_path_is_found(folder, index, rules):
    assert complete_rows(index.replace(folder, f"{folder}missing/", 1)) == rules[1:]
