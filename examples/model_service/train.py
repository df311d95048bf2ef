r"""Train on all workers of a job, and publish the result.

::

    torchrun --nnodes=1:2 --rdzv-backend=kvstore --rdzv-endpoint=127.0.0.1:7401 --rdzv-id=job-7 \
        -m examples.model_service.train --cities 150

A job that starts again, or loses a worker, goes on from its newest complete checkpoint. With
``--workers 2`` it begins when both are there, however late one of them starts. If the model has a
current revision, training begins with what that one knows.
"""

import argparse
import json
import os
import time
from itertools import compress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import LlamaForCausalLM

import kvstore
from examples.model_service import cities, learning, model
from kvstore.models import Registry
from kvstore.torch.checkpoints import Checkpoints

if TYPE_CHECKING:
    from collections.abc import Sequence

MODEL = "cities"

CHECKS = 5
"""Questions that a replica asks each revision before it serves it."""

LATE_S = 900
"""Time to wait for the other workers at the begin of a job."""


def wait_for_others(db: kvstore.Client, workers: int) -> None:
    """Begin a job when all workers are there. Later it also goes on without some of them.

    torchrun begins with those that are there, and starts all of them again when another one joins.
    So the first ones only have to wait until that happens.
    """
    begun = f"trainer-begun:{os.environ['TORCHELASTIC_RUN_ID']}"
    if dist.get_world_size() >= workers:
        db.put(begun, True, ttl=86_400)
    elif db.get(begun) is None:
        print(f"{dist.get_world_size()} of {workers} workers are there: waiting", flush=True)
        time.sleep(LATE_S)
        raise SystemExit(f"the other workers did not come within {LATE_S} s: start them")


def train(options: argparse.Namespace, db: kvstore.Client) -> None:
    """Train up to the last epoch, with a checkpoint after each, and publish."""
    rank, workers = dist.get_rank(), dist.get_world_size()
    training, test = cities.exchanges(cities.largest(options.cities))
    tokenizer = model.make_tokenizer()
    examples = model.Examples(training, tokenizer)
    torch.manual_seed(0)
    network = DistributedDataParallel(
        begin_with(Registry(db)),
        gradient_as_bucket_view=True,  # saves memory
    )
    method = learning.METHODS[options.method]
    course = learning.Course(network, method, options.epochs, rank=rank, workers=workers)

    job = f"{MODEL}-{options.cities}"
    checkpoints = Checkpoints(f"kv://training/{job}")
    state = {"model": network.module, "optimizer": course.optimizer}
    done = checkpoints.load_newest(state) or 0
    for epoch in range(done + 1, options.epochs + 1):
        loss = course.epoch(examples, epoch)
        checkpoints.save(state, epoch)
        if rank == 0:
            progress = {"epoch": epoch, "loss": loss, "workers": workers}
            db.put(f"trainer:{job}", progress, ttl=3_600)
            print(f"epoch {epoch}: loss {loss:.4f}, {workers} workers", flush=True)
    if rank == 0:
        right = model.Examples(test, tokenizer).right_answers(network.module)
        checks = list(compress(test, right))
        metrics = {"accuracy": sum(right) / len(right)}
        number = publish(Registry(db), network.module, tokenizer, checks, metrics)
        print(f"published revision {number}, {metrics['accuracy']:.1%} is right", flush=True)


def begin_with(models: Registry) -> Any:
    """Return the current revision to train on, or a model that knows nothing yet."""
    current = models.current(MODEL) if MODEL in models.names() else None
    if current is None:
        return model.build()
    return LlamaForCausalLM.from_pretrained(models.download(MODEL, current.number))


def publish(
    models: Registry,
    network: Any,
    tokenizer: Any,
    checks: Sequence[cities.Exchange],
    metrics: dict[str, float],
) -> int:
    """Publish a revision with questions to try it with; returns its number."""
    lines = [
        json.dumps(
            {
                "messages": [{"role": "user", "content": check.question}],
                "answer": check.answer,
                "max_tokens": model.ANSWER_TOKENS_MAX,
            }
        )
        for check in checks[:CHECKS]
    ]
    with TemporaryDirectory() as name:
        folder = Path(name)
        model.save(network, tokenizer, folder)
        (folder / "checks.jsonl").write_text("\n".join(lines))
        return models.publish(MODEL, folder, metrics=metrics, keep=5).number


def parse() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description="Train a model that knows where cities lie.")
    parser.add_argument("--cities", type=int, default=150, help="so many of the largest ones")
    parser.add_argument("--workers", type=int, default=1, help="begin when so many are there")
    parser.add_argument("--epochs", type=int, default=24)
    parser.add_argument("--method", choices=learning.METHODS, default="adam")
    return parser.parse_args()


def main() -> None:
    """Join the job."""
    options = parse()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    with kvstore.connect(timeout=30) as db:
        wait_for_others(db, options.workers)
        train(options, db)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
