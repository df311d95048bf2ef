"""Notebooks in a real kernel: that of the manual has the results that it shows."""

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


BEFORE_RELOAD = """
%load_ext autoreload
%autoreload 2 --full
import os, kvstore
from runs import Plain, Attrs
db = kvstore.connect(timeout=100)
for cls in Plain, Attrs:
    db.put("run", cls("first"))
    db.get("run", type=cls)
"""

EDIT = """
os.replace("edited.py", "runs.py")
os.utime("runs.py", (0, os.path.getmtime("runs.py") + 10))
"""

AFTER_RELOAD = """
for cls in Plain, Attrs:
    db.put(cls.__name__, cls("second", loss=0.25))
    db.update(cls.__name__, lambda run: run, type=cls)
"""

RUNS = """
import attrs, dataclasses
@dataclasses.dataclass
class Plain:
    {fields}
@attrs.define(slots=False)
class Attrs:
    {fields}
"""


def test_a_field_that_is_added_under_autoreload_is_stored_and_read(db, tmp_path, monkeypatch):
    import nbclient
    from nbformat.v4 import new_code_cell, new_notebook

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    (tmp_path / "runs.py").write_text(RUNS.format(fields="name: str"))
    (tmp_path / "edited.py").write_text(RUNS.format(fields="name: str; loss: float = 0.0"))
    notebook = new_notebook(
        cells=[new_code_cell(cell) for cell in (BEFORE_RELOAD, EDIT, AFTER_RELOAD)]
    )
    nbclient.NotebookClient(notebook, startup_timeout=120).execute()
    assert db.get("Plain") == db.get("Attrs") == {"name": "second", "loss": 0.25}
