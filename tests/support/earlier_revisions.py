"""What earlier releases stored for a revision of a model."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    pass

OF_AN_EARLIER_RELEASE = {
    "model-files:{25c337b9169e4480a35aca528e2a60b3}": [
        {
            "name": "weights",
            "sha256": "d4735e3a265e16eee03f59718b9b5d03019c07d8b6c51f90da3a666eec13ab35",
            "size": 1,
        }
    ],
    "model-files:{25c337b9169e4480a35aca528e2a60b3}/weights": b"2",
    "model:{team/digits}": {
        "current": 2,
        "earlier": [],
        "garbage": [],
        "last": 2,
        "revisions": [
            {
                "created": "2026-12-21T16:51:16.442418Z",
                "files_id": "25c337b9169e4480a35aca528e2a60b3",
                "metrics": {"accuracy": 0.5},
                "number": 2,
                "size": 1,
                "tags": ["first"],
            }
        ],
        "uploads": [],
    },
}
"""What the registry stored before there were aliases and executable files."""
