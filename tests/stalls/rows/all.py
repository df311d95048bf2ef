"""All rows, in the order of the table."""

import re

from tests.stalls.rows import clients, commands, gateways, recipes, watches

ROWS = [*clients.ROWS, *watches.ROWS, *recipes.ROWS, *gateways.ROWS, *commands.ROWS]


def select_rows(pattern):
    return [row for row in ROWS if re.search(pattern, row.name)]
