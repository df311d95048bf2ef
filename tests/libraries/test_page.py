"""The lines of the guides to libraries and to training run as they are pasted."""

import os
import signal
import subprocess
import sys
from functools import partial

import pytest

from tests.support.doc_blocks import BLOCK, run
from tests.support.paths import ROOT

pytestmark = [pytest.mark.libraries, pytest.mark.filterwarnings("default")]


def test_every_block_runs(cluster, db):
    blocks = list(BLOCK.finditer((ROOT / "docs/use/libraries.md").read_text()))
    assert len(blocks) > 6
    run(blocks, cluster, {"__name__": "__main__"})


def test_the_training_loop_resumes_exactly(cluster, db):
    import torch

    loop = next(BLOCK.finditer((ROOT / "docs/use/training.md").read_text()))
    whole, resumed = {"__name__": "__main__"}, {"__name__": "__main__"}
    run([loop], cluster, whole)
    weights = whole["model"].weight.clone()
    whole["checkpoints"].load(whole["state"], 80)
    whole["checkpoints"].save(whole["state"], 80)  # now the newest, as after a crash
    run([loop], cluster, resumed)
    assert resumed["done"] == 80
    assert torch.equal(resumed["model"].weight, weights)


def test_a_job_that_gets_sigterm_saves_at_the_end_of_its_step(db, request):
    from kvstore.torch.checkpoints import Checkpoints

    _, _, section = (ROOT / "docs/use/training.md").read_text().partition("### Preemption")
    program = section.split("```py\n")[1].split("```")[0]
    checkpoints, state = Checkpoints("kv://runs/7"), {}

    def train(step):
        if step == 33:
            signal.raise_signal(signal.SIGTERM)
        state["trained"] = step

    request.addfinalizer(partial(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM)))
    with pytest.raises(SystemExit, match="143"):
        exec(program, {"checkpoints": checkpoints, "state": state, "done": 0, "train": train})
    found = {"trained": 0}
    assert (checkpoints.load_newest(found), found) == (33, {"trained": 33})


def test_the_workers_of_a_data_loader_read_every_vector(cluster, db, tmp_path):
    """The workers import the program, so it must be a file."""
    _, _, section = (ROOT / "docs/use/training.md").read_text().partition("## Vectors")
    program = section.split("```python\n")[1].split("```")[0].replace("200_000", "1_000")
    check = "    assert sorted(sum((b.tolist() for b in loader), [])) == sorted(vectors.tolist())"
    (tmp_path / "program.py").write_text(program + check)
    done = subprocess.run(
        [sys.executable, tmp_path / "program.py"],
        env=os.environ | {"KVSTORE_URL": cluster.url},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "1000\n"), done.stderr
