"""The line of `kvstore status` about the ordered index."""

from types import SimpleNamespace

import pytest

from kvstore.cli.cluster import _index_summary


@pytest.mark.parametrize(
    ("states", "line"),
    [
        (["ready", "ready"], "ready"),
        (["ready", "building", "ready"], "ready on n1, n3; building (99% built) on n2"),
        (["waiting", "", None], "waiting (99% built) on n1"),
        (["", None], ""),
    ],
)
def test_nodes_are_named_unless_all_have_one_state(states, line):
    """A starting node has an empty state, and one that is down has no figures."""
    nodes = [
        SimpleNamespace(
            name=f"n{number}",
            figures=None
            if state is None
            else SimpleNamespace(ordered_index=state, ordered_index_share=0.996),
        )
        for number, state in enumerate(states, 1)
    ]
    assert _index_summary(nodes) == line
