"""Compare the optimizers: loss and accuracy after each epoch, as a plot and as numbers."""

import argparse
from pathlib import Path

import matplotlib.pyplot as plt
import torch
from matplotlib.ticker import PercentFormatter

from examples.model_service import cities, learning, model

CITIES = 10
"""A small part of the task, so that all methods together take less than a minute."""

BATCH = 12
"""With so few examples, larger batches would leave one step in an epoch."""

EPOCHS = 40


def compare(plot: Path, epochs: int = EPOCHS) -> dict[str, float]:
    """Train the same model with each method; returns the share of right answers of each.

    These are answers that the model has seen, since some methods get no further.
    """
    torch.set_num_threads(1)  # for such a small model more of them only wait for each other
    exchanges, _ = cities.exchanges(cities.largest(CITIES))
    examples = model.Examples(exchanges, model.make_tokenizer())
    figure, (losses_plot, accuracies_plot) = plt.subplots(
        1, 2, figsize=(11, 4.5), layout="constrained"
    )
    reached = {}
    for name, method in learning.METHODS.items():
        torch.manual_seed(0)
        network = model.build()
        small = method._replace(batch=min(method.batch, BATCH))
        course = learning.Course(network, small, epochs)
        losses, accuracies = [], []
        for epoch in range(1, epochs + 1):
            losses.append(course.epoch(examples, epoch))
            right = examples.right_answers(network)
            accuracies.append(sum(right) / len(right))
        losses_plot.plot(range(1, epochs + 1), losses, label=name)
        accuracies_plot.plot(range(1, epochs + 1), accuracies, label=name)
        reached[name] = accuracies[-1]
    losses_plot.set(title="loss", xlabel="epoch", yscale="log")
    accuracies_plot.set(title="right answers", xlabel="epoch", ylim=(0, 1))
    accuracies_plot.yaxis.set_major_formatter(PercentFormatter(1))
    accuracies_plot.legend(loc="upper left")
    for each in (losses_plot, accuracies_plot):
        each.grid(alpha=0.3)
        each.spines[["top", "right"]].set_visible(False)
    plot.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(plot, dpi=150)
    return reached


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("plot", type=Path, nargs="?", default=Path("var/models/optimizers.png"))
    for found in compare(parser.parse_args().plot).items():
        print("{:<12}{:.3f}".format(*found))
