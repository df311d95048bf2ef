"""The rows, by subject."""

from typing import Final

from scripts.features.rows.backups import BACKUPS
from scripts.features.rows.files import FILE_ROWS
from scripts.features.rows.keys import KEYS
from scripts.features.rows.models import MODELS
from scripts.features.rows.recipes import RECIPES
from scripts.features.rows.redis import REDIS_ROWS
from scripts.features.rows.scans import SCANS
from scripts.features.rows.tables import TABLES
from scripts.features.rows.typed import TYPED
from scripts.features.rows.watches import WATCHES

SUBJECTS: Final = (
    KEYS, TYPED, SCANS, WATCHES, RECIPES, TABLES, FILE_ROWS, MODELS, BACKUPS, REDIS_ROWS,
)  # fmt: skip
