"""The question before a command destroys data."""

import io
from types import SimpleNamespace

import pytest

from kvstore.cli import confirmation


@pytest.mark.parametrize(("typed", "is_confirmed"), [("y\n", True), ("\n", False)])
def test_the_question_names_its_target(monkeypatch, capsys, typed, is_confirmed):
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(confirmation, "sys", terminal)
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    target = confirmation.cluster_at("shop", ["db1:7401", "db2:7401"])
    assert confirmation.confirm("Delete?", target, refusal="") is is_confirmed
    asked = "The target is the cluster 'shop' at db1:7401,db2:7401.\nDelete? [y/N]"
    assert capsys.readouterr().err.startswith(asked)
