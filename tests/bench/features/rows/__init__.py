"""The rows, by subject."""

from typing import Final

from tests.bench.features.rows.backups import BACKUPS
from tests.bench.features.rows.files import FILE_ROWS
from tests.bench.features.rows.keys import KEYS
from tests.bench.features.rows.models import MODELS
from tests.bench.features.rows.recipes import RECIPES
from tests.bench.features.rows.redis import REDIS_ROWS
from tests.bench.features.rows.scans import INDEXED, SCANS
from tests.bench.features.rows.tables import TABLES
from tests.bench.features.rows.typed import TYPED
from tests.bench.features.rows.watches import WATCHES

SUBJECTS: Final = (
    KEYS, TYPED, SCANS, INDEXED, WATCHES, RECIPES, TABLES, FILE_ROWS, MODELS, BACKUPS, REDIS_ROWS,
)  # fmt: skip
