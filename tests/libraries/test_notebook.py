"""The notebook of the manual runs in a real kernel, and has the results that it shows."""

from __future__ import annotations

from copy import deepcopy

import pytest

from tests.support.paths import ROOT

pytestmark = [pytest.mark.libraries, pytest.mark.filterwarnings("default")]


def results(cells):
    return [[out.data for out in cell.outputs if "data" in out] for cell in cells]


def test_each_cell_runs_twice(db, tmp_path, monkeypatch):
    import nbclient
    import nbformat

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    notebook = nbformat.read(ROOT / "docs/start/notebook.ipynb", as_version=4)
    cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    notebook.cells = [deepcopy(cell) for cell in cells for _ in range(2)]
    shown = results(notebook.cells)
    nbclient.NotebookClient(notebook, startup_timeout=120).execute()
    assert results(notebook.cells) == shown
