"""Programs of release 19ca2bc, which stores files whole, and today's use the same models."""

import os
import subprocess
import sys
from random import Random

import pytest

from kvstore.models import Registry
from tests.support.releases import source_of

WEIGHTS = "__import__('random').Random(1).randbytes(9_000_000)"


@pytest.mark.long
def test_beside_a_program_of_an_earlier_release(cluster, db, tmp_path):
    source = source_of("19ca2bc", tmp_path / "source")
    weights, served = Random(1).randbytes(9_000_000), tmp_path / "served"

    def earlier(call):
        """Let the earlier release make a call; return the last line of its error."""
        program = f"import kvstore.models; kvstore.models.Registry(kvstore.connect()).{call}"
        done = subprocess.run(
            [sys.executable, "-c", program],
            cwd=source,
            env={**os.environ, "KVSTORE_URL": f"{cluster.url}/?timeout=60"},
            capture_output=True,
            text=True,
            check=False,
        )
        return done.stderr.splitlines()[-1] if done.returncode else ""

    def parts():
        return len(list(db.scan("model-files:parts/mixed:")))

    models = Registry(db, cache=tmp_path / "cache")
    assert not earlier(f"publish('mixed', {{'weights': {WEIGHTS}}})")
    assert parts() == 0
    assert (models.download("mixed", 1) / "weights").read_bytes() == weights
    with models.open("mixed", "weights", 1) as file:
        file.seek(8_000_000)
        assert file.read() == weights[8_000_000:]

    models.publish("mixed", {"weights": weights, "notes": b"second"})
    models.publish("mixed", {"weights": weights})
    assert not earlier(f"download('mixed', 1, to={str(served)!r})")
    assert "upgrade ringkv to read it" in earlier(f"download('mixed', 3, to={str(served)!r})")
    assert os.listdir(served) == ["weights"]

    assert not earlier("delete('mixed', 2)")
    assert parts() == 3
    models.clean()
    assert parts() == 2
    with models.open("mixed", "weights", 3) as file:
        assert file.read() == weights
    models.delete_model("mixed")
