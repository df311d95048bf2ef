"""The monotonic clock of clients and nodes, in seconds, protected from libraries that freeze time.

Test suites freeze the time: freezegun replaces `time.monotonic`, also where a module has imported
it. But calls must still time out, and the timers of an embedded node must never go back.

This module is loaded on demand, so the time may already be frozen by then. It therefore takes the
function from a new instance of the built-in module `time`, which freezegun has not patched.
time-machine 2 patches `time.monotonic` in C, for all instances, but not `time.perf_counter`. That
is the same clock.
"""

from functools import partial
from importlib.machinery import BuiltinImporter, ModuleSpec
from importlib.util import module_from_spec
from typing import Final

_unpatched_time: Final = module_from_spec(ModuleSpec("time", BuiltinImporter()))
BuiltinImporter.exec_module(_unpatched_time)

monotonic: Final[partial[float]] = partial(_unpatched_time.perf_counter)
"""A `partial`, so that ringkv's own tests can replace the function for all its importers."""
