"""Where the files of the project and of its tests are."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
PROGRAMS = Path(__file__).with_name("programs")
"""Programs that tests start."""
SYSTEMS = Path(__file__).with_name("systems")
"""A folder for each other operating system, which makes Python behave as it does there."""
