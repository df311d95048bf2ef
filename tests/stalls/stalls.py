"""`make check PARTS=stalls`: check that work goes on, or says why not, when a peer fails for good.

The rows of the table are things that users keep running (`rows/`), and its columns are faults
(`faults`). Each row runs twice: *busy* when the fault comes, and *idle* until some time after it.
Each column gets new clusters, and its cells run at once (`column`). `verdicts`
has the rules.
"""

import re
import shutil
import sys
import time

import click

from tests.bench.common.page import page_option, publish, table
from tests.stalls import network
from tests.stalls.column import run_column
from tests.stalls.faults import FAULTS
from tests.stalls.planted import PLANTS
from tests.stalls.rows.all import select_rows
from tests.stalls.site import bucket
from tests.stalls.verdicts import Outcome, worst
from tests.support.paths import ROOT
from tests.support.s3_server import S3Server

LOGS = ROOT / "var" / "stalls"
DETAIL_CHARACTERS_MAX = 250


def check_column(fault, pattern, plant=""):
    """Run a column, and print what its cells said. Return the verdicts and the failed rows."""
    logs = LOGS / (plant or fault).replace(" ", "-")
    begun = time.monotonic()
    verdicts = run_column(fault, pattern, logs, plant)
    click.echo(f"{fault}: {time.monotonic() - begun:.0f} s, logs in {logs.relative_to(ROOT)}")
    failed = []
    for row in select_rows(pattern):
        must_go_on = (FAULTS[fault].must_be_hidden or fault in row.also_hides) and not row.may_wait
        for verdict in verdicts[row.name]:
            passes = verdict.passes(must_go_on=must_go_on)
            if not passes:
                failed.append(row.name)
            if verdict.outcome is not Outcome.WENT_ON:
                detail = verdict.detail[:DETAIL_CHARACTERS_MAX]
                click.echo(f"  {'' if passes else 'FAILED: '}{row.name}: {verdict}: {detail}")
    return verdicts, failed


def check_table(row_pattern, column_pattern, page):
    """Run the selected cells, print the table, and return what has failed."""
    rows = select_rows(row_pattern)
    faults = [name for name in FAULTS if re.search(column_pattern, name)]
    if not rows or not faults:
        raise click.UsageError(f"no {'column' if rows else 'row'} matches")
    if any(bucket in row.needs for row in rows) and not shutil.which(S3Server.program):
        raise click.ClickException("the rows with a bucket need `weed`, the server of SeaweedFS")
    columns = {}
    failures = []
    for fault in faults:
        verdicts, failed = check_column(fault, row_pattern)
        columns[fault] = {name: str(worst(of_row)) for name, of_row in verdicts.items()}
        failures += [f"{name} / {fault}" for name in dict.fromkeys(failed)]
    lines = [[row.name, *(columns[fault][row.name] for fault in faults)] for row in rows]
    click.echo()
    publish(page, "stalls", table(["", *faults], lines))
    return failures


def check_plants():
    """Run the cell of each planted bug, and return the bugs that were missed."""
    missed = []
    for name, plant in PLANTS.items():
        click.echo(f"with the bug {name}:")
        verdicts, failed = check_column(plant.fault, f"^{re.escape(plant.row)}$", name)
        verdict = worst(verdicts[plant.row])
        if not failed or verdict.outcome in (Outcome.CRASHED, Outcome.NOT_STARTED):
            missed.append(f"{name} was not found")
    return missed


@click.command()
@click.option("--rows", default="", help="A regular expression that selects rows.")
@click.option("--columns", default="", help="A regular expression that selects columns.")
@click.option("--plants", is_flag=True, help="Instead, check that planted bugs fail their cells.")
@page_option
def main(rows, columns, plants, page):
    """Run long-lived work against persistent faults, and print the longest pauses."""
    if not network.available():
        raise click.ClickException("this needs Linux, root, iproute2 and nftables")
    failures = check_plants() if plants else check_table(rows, columns, page)
    click.echo(f"FAILED: {'; '.join(failures)}" if failures else "passed")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
