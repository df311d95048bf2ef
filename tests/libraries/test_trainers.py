"""The trainers of Lightning and Hugging Face save and resume as the guide to libraries says."""

import fsspec
import pytest

from tests.support.paths import ROOT

pytestmark = [pytest.mark.libraries, pytest.mark.filterwarnings("default")]


@pytest.fixture
def torch(db, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return pytest.importorskip("torch")


def test_lightning_saves_and_resumes_with_its_defaults(torch, tmp_path):
    from lightning import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Model(LightningModule):
        def __init__(self, rate=0.1):
            super().__init__()
            self.save_hyperparameters()
            torch.manual_seed(0)
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), self.hparams.rate)

    def trained(epochs, path, **resume):
        model, batches = Model(), torch.utils.data.DataLoader(torch.ones(2, 1))
        Trainer(callbacks=[ModelCheckpoint(path)], max_epochs=epochs).fit(model, batches, **resume)
        return model.layer.weight.item()

    trained(2, "kv://runs/7")
    assert fsspec.filesystem("kv").find("runs") == ["runs/7/epoch=1-step=4.ckpt"]
    resumed = trained(4, "kv://runs/7", ckpt_path="kv://runs/7/epoch=1-step=4.ckpt")
    assert resumed == trained(4, "kv://runs/8")
    assert not (tmp_path / "kv:").exists()


def test_hugging_face_resumes_on_another_machine(torch, tmp_path, monkeypatch):
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    section = (ROOT / "docs/use/libraries.md").read_text().partition("**The Hugging Face")[2]
    saving, resuming = (part.split("```")[0] for part in section.split("```py\n")[1:3])

    def trainer_on(machine):
        (tmp_path / machine).mkdir()
        monkeypatch.chdir(tmp_path / machine)
        torch.manual_seed(0)
        model = GPT2LMHeadModel(GPT2Config(vocab_size=9, n_embd=4, n_layer=1, n_head=1))
        rows = [{"input_ids": [1, 2, n], "labels": [1, 2, n]} for n in range(9)]
        options = TrainingArguments("out", max_steps=750, per_device_train_batch_size=1)
        return {"trainer": Trainer(model, options, train_dataset=rows), "fsspec": fsspec}

    first = trainer_on("first")
    exec(saving, first)
    second = trainer_on("second")
    exec(resuming, second)
    weights = (each["trainer"].model.lm_head.weight for each in (first, second))
    assert torch.equal(*weights)
    assert not (tmp_path / "second/out/checkpoint-500").exists()
