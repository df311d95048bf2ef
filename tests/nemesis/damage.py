"""Finds copies that differed at some time of a run, although no fault had corrupted a disk.

Scrubbing repairs such a copy, so a comparison at the end would miss it. The reports are read from
the nodes' logs, because their counters start anew with each process.
"""

import re

REPORT = re.compile(r'\] damaged copy |"damaged copy"')
"""The event, in a log of text or of JSON."""

MISSING_ROW = "lacks a key"
"""In the log of a node whose scrub has found a record without its row in the ordered index."""


class DamageReports:
    """The reports of damaged copies in the logs of a directory."""

    def __init__(self, directory):
        self._directory = directory
        self._seen = set()
        self._unexplained = []
        self._is_expected = False

    def expect(self, is_expected):
        """Set whether a fault explains the reports from now on."""
        self._read()
        self._is_expected = is_expected

    def unexplained(self):
        """Return the reports that came while none was expected."""
        self._read()
        return self._unexplained

    def _read(self):
        for log in sorted(self._directory.glob("*.log")):
            for number, line in enumerate(log.read_text(errors="replace").splitlines()):
                lacks_row = MISSING_ROW in line
                if (lacks_row or REPORT.search(line)) and (log, number) not in self._seen:
                    self._seen.add((log, number))
                    if lacks_row:  # no fault explains that
                        self._unexplained.append(f"{log.stem} has an incomplete index: {line}")
                    elif not self._is_expected:
                        self._unexplained.append(f"{log.stem} found copies that differ: {line}")
