"""The optimizers, and an epoch of training."""

from math import ceil
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

if TYPE_CHECKING:
    from examples.model_service.model import Examples

TURNS = 3
"""Questions in a dialogue, so that the model also answers the second one of a conversation."""

WARM_UP = 0.1
"""The share of the training in which the learning rate rises. It falls for the rest."""


class Method(NamedTuple):
    """A way to train: an optimizer, and how many examples each of its steps sees (0: all)."""

    optimizer: type[torch.optim.Optimizer]
    batch: int
    options: dict[str, float]


METHODS = {
    "full-batch": Method(torch.optim.SGD, 0, {"lr": 0.5}),
    "mini-batch": Method(torch.optim.SGD, 48, {"lr": 0.3}),
    "stochastic": Method(torch.optim.SGD, 1, {"lr": 0.05}),
    "momentum": Method(torch.optim.SGD, 48, {"lr": 0.1, "momentum": 0.9}),
    "adam": Method(torch.optim.Adam, 48, {"lr": 0.006}),
}


def rate_at(share: float) -> float:
    """Return the learning rate beside its highest, after this share of the training."""
    return min(share / WARM_UP, (1 - share) / (1 - WARM_UP))


class Course:
    """A training from its first to its last epoch.

    Args:
        rank: Every worker takes its share of the examples, and as many steps as the others, because
            they average their gradients in each.
    """

    def __init__(
        self, model: Any, method: Method, epochs: int, *, rank: int = 0, workers: int = 1
    ) -> None:
        self.optimizer = method.optimizer(model.parameters(), **method.options)
        self._model = model
        self._method = method
        self._epochs = epochs
        self._rank = rank
        self._workers = workers

    def epoch(self, examples: Examples, number: int) -> float:
        """Show the model each example once; returns the mean loss.

        The order depends on the number of the epoch alone. The first one has the number 1.
        """
        order = torch.randperm(len(examples), generator=torch.Generator().manual_seed(number))
        share = order[: len(order) // self._workers * self._workers][self._rank :: self._workers]
        batches = share.split(ceil(self._method.batch / self._workers) or len(share))
        losses: list[float] = []
        for step, chosen in enumerate(batches, 1):
            done = (number - 1 + step / (len(batches) + 1)) / self._epochs
            for group in self.optimizer.param_groups:
                group["lr"] = self._method.options["lr"] * rate_at(done)
            tokens, labels = examples.batch(chosen.tolist(), TURNS)
            loss = self._model(input_ids=tokens, labels=labels).loss
            self.optimizer.zero_grad()
            loss.backward()
            torch.nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
            self.optimizer.step()
            losses.append(loss.item())
        return sum(losses) / len(losses)
