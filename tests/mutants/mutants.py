"""`make mutants`: measure how many random changes of the core the quick tests notice.

Survivors are printed as diffs. They do not fail the command, because some change no result.
"""

import json

import click

from tests.mutants.draw import draw
from tests.mutants.runner import SEEDS, Mutant, Runner
from tests.support.paths import ROOT

PACKAGES = [
    f"kvstore/cluster/{name}" for name in ("gossip", "placement", "replication", "transactions")
]
TESTS = ["tests/cluster", "tests/node", "tests/simulation", SEEDS]
COPIED = ["cluster", "docs", "examples", "kvstore", "scripts", "tests", "pyproject.toml"]


@click.command()
@click.option("--count", default=100, show_default=True, help="Number of mutants.")
@click.option("--seed", default=1, show_default=True, help="Selects the mutants.")
@click.option("--resume", is_flag=True, help="Continue this seed's run, with its code and count.")
def main(count, seed, resume):
    """Test random mutants in a copy of the checkout, in var/mutants/."""
    runner = Runner(ROOT / "var/mutants" / str(seed))
    drawn, results = runner.folder / "mutants.json", runner.folder / "killers.jsonl"
    if not resume:
        runner.copy(ROOT, COPIED)
        click.echo("running the tests without a mutant ...")
        runner.measure(PACKAGES, TESTS)
        files = sorted(file for name in PACKAGES for file in (runner.folder / name).rglob("*.py"))
        drawn.write_text(json.dumps(draw(runner.folder, files, count, seed)))
        results.touch()
    elif not results.exists():
        raise click.ClickException(f"seed {seed} has no run to continue: omit --resume")

    mutants = [Mutant(*fields) for fields in json.loads(drawn.read_text())]
    killers = [json.loads(line) for line in results.read_text().splitlines()]
    for mutant in mutants:  # an interrupted run may have left its mutant in the copy
        runner.write(mutant.file, mutant.original)
    for number, mutant in enumerate(mutants):
        if number == len(killers):
            killers.append(runner.find_killer(mutant))
            with results.open("a") as lines:
                lines.write(json.dumps(killers[number]) + "\n")
        killer = killers[number]
        outcome = f"killed by {killer}" if killer else f"survived\n{mutant.diff()}"
        click.echo(f"{number + 1}. {mutant.file}:{mutant.lines[0]} {outcome}")
    click.echo(f"{sum(map(bool, killers))} of {len(mutants)} mutants were killed")


if __name__ == "__main__":
    main()
