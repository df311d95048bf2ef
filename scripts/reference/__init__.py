"""Generate the pages of `docs/reference/` from the code."""

from pathlib import Path
from typing import Final

CHECKOUT: Final = Path(__file__).parents[2]
