"""What a process can use: open files, CPUs, disk space, and its build of Python."""

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

PLAIN_BUILD: Final = " built without optimisations"

OPEN_FILES_MAX: Final = 65_536
"""The limit of open files that a node asks for: more than all of its connections and files."""

_UNKNOWN_DISK_BYTES: Final = 1 << 40
"""The size and the free space that are assumed for a disk that cannot be measured."""


def blocks_read() -> int:
    """Return the number of disk blocks that this thread has read; 0 except on Linux."""
    if sys.platform == "linux":
        with suppress(ImportError):
            import resource

            return resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
    return 0


def open_files_limits(process: int = 0) -> tuple[int, int]:
    """Return the soft and the hard limit on a process's open files.

    Both are capped at `OPEN_FILES_MAX`. On Windows, which has no such limits, both are that value.

    Args:
        process: A process id; 0 means the calling process. Only Linux can report on another
            process, so other systems ignore this argument.

    Raises:
        OSError: there is no such process, or it belongs to another user.
    """
    try:
        import resource
    except ImportError:
        return OPEN_FILES_MAX, OPEN_FILES_MAX
    if sys.platform == "win32":
        return OPEN_FILES_MAX, OPEN_FILES_MAX
    if sys.platform == "linux":
        limits = resource.prlimit(process, resource.RLIMIT_NOFILE)
    else:
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft, hard = (
        OPEN_FILES_MAX if limit == resource.RLIM_INFINITY else min(limit, OPEN_FILES_MAX)
        for limit in limits
    )
    return soft, hard


def raise_open_files() -> int:
    """Raise this process's limit on open files as far as allowed, and return the new limit."""
    present, wanted = open_files_limits()
    if sys.platform != "win32":
        while wanted > present:
            import resource

            _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            try:
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            except OSError, ValueError:  # macOS says "unlimited", and has a limit
                wanted //= 2
            else:
                return wanted
    return present


def disk_usage(path: Path) -> tuple[int, int]:
    """Return the size of a disk and its free space, in bytes.

    On some systems `shutil.disk_usage` is missing or does not work. Their disks are reported as
    large and empty.
    """
    import shutil  # takes long to load

    try:
        found = shutil.disk_usage(path)
    except AttributeError:
        return _UNKNOWN_DISK_BYTES, _UNKNOWN_DISK_BYTES
    return found.total, found.free


def usable_cpus(root: Path = Path("/")) -> int:
    """Return how many CPUs this process can use, within its affinity and its cgroups' limits.

    Args:
        root: Where ``proc`` and ``sys`` are; for tests.
    """
    cpus = os.cpu_count() or 1
    if sys.platform == "linux" and hasattr(os, "sched_getaffinity"):
        cpus = len(os.sched_getaffinity(0))
    return max(1, min([cpus, *_cgroup_cpu_limits(root)]))


def _cgroup_cpu_limits(root: Path) -> Iterator[int]:
    """Yield the limits of this process's cgroup and of those above it, in whole CPUs."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, own = line.split(":", 2)
        if not controllers:  # version 2
            mount = "sys/fs/cgroup"
            files = ["cpu.max"]
        elif "cpu" in controllers.split(","):
            mount = "sys/fs/cgroup/cpu"
            files = ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        # A container may have its own cgroup at the top, whatever the path says.
        path = Path(own.lstrip("/"))
        for group in (path, *path.parents):
            with suppress(OSError, ValueError):  # no such file, or the quota is "max"
                text = " ".join((root / mount / group / file).read_text() for file in files)
                quota, period = map(int, text.split())
                if quota > 0:
                    yield quota // period


def python_build() -> str:
    """Return this Python's version, with a note if it was built without optimisations.

    The note is added if the build options lack ``--enable-optimizations``, as they do by default
    with pyenv. The system Python in ``/usr`` never gets the note, because it can be optimised even
    though its build options do not say so.
    """
    import sysconfig  # here, because few programs need it

    options = sysconfig.get_config_var("CONFIG_ARGS")
    is_plain = options and "--enable-optimizations" not in options and sys.base_prefix != "/usr"
    return sys.version.split()[0] + (PLAIN_BUILD if is_plain else "")
