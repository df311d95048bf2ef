"""A temporary folder of this process, for parsers that take a path."""

import shutil
import tempfile
from multiprocessing.util import Finalize
from pathlib import Path

_SHM = Path("/dev/shm")
SCRATCH = Path(tempfile.mkdtemp(prefix="ringkv-fuzz-", dir=_SHM if _SHM.is_dir() else None))

Finalize(None, shutil.rmtree, args=(SCRATCH, True), exitpriority=1)
