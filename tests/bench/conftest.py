import shutil

import pytest

from tests.support.paths import ROOT


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A current directory with copies of the pages that benchmarks write, and its own `build/`."""
    folder = tmp_path / "checkout"
    shutil.copytree(ROOT / "docs/benchmarks", folder / "docs/benchmarks")
    for page in ("README.md", "docs/benchmarks.md"):
        shutil.copy(ROOT / page, folder / page)
    monkeypatch.chdir(folder)
    monkeypatch.setattr("tests.bench.common.page.BUILD", folder / "build")
    return folder
