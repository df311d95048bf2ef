"""The examples in docstrings give the results that they show."""

import doctest
import importlib

import pytest

from tests.support.paths import ROOT

MODULES = [
    ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for folder in (ROOT / "kvstore", ROOT / "kvstore" / "cluster")  # a link, which rglob skips
    for path in sorted(folder.rglob("*.py"))
    if ">>> " in path.read_text("utf-8")
]


@pytest.mark.parametrize("module", MODULES)
def test_examples_give_their_results(module):
    result = doctest.testmod(importlib.import_module(module))
    assert result.attempted
    assert not result.failed
