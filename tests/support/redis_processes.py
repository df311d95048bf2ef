"""Starts `kvstore redis` as a real process."""

import subprocess
import sys
from contextlib import contextmanager


@contextmanager
def gateway(url, *options, kill=False, prefix=()):
    """Run `kvstore redis`; yields its port. With `kill` it cannot clean up in the end."""
    command = [sys.executable, "-m", "kvstore", "redis", "--url", url, "--port", "0", *options]
    with subprocess.Popen([*prefix, *command], stderr=subprocess.PIPE, text=True) as process:
        try:
            ready = process.stderr.readline()
            assert "is ready" in ready, ready
            yield int(ready.split()[1].rpartition(":")[2])
        finally:
            process.kill() if kill else process.terminate()
