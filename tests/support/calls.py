"""Counts the work of a call in a way that is the same on every machine."""

import sys
from collections import Counter


def calls_in(function):
    """Run a function, and count the calls that this thread makes meanwhile, by qualified name."""
    calls = Counter()

    def count(frame, event, called):
        if event == "call":
            calls[frame.f_code.co_qualname] += 1
        elif event == "c_call":
            calls[called.__qualname__] += 1

    sys.setprofile(count)
    try:
        function()
    finally:
        sys.setprofile(None)
    return calls
