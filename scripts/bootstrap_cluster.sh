#!/usr/bin/env bash
# Start a cluster from a list of hosts; later add, remove, replace or repair a node. See --help.
# The program is scripts/bootstrap; this file only finds a Python for it.
set -euo pipefail

root=$(CDPATH='' cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd)
# The python3 of macOS is too old, but a newer one may be installed beside it.
for python in "$root/.venv/bin/python" python3 python3.14 python3.15 ''; do
    if [ -z "$python" ]; then
        echo 'bootstrap_cluster: this script needs Python 3.14 or newer on your own machine' >&2
        exit 2
    fi
    "$python" -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null && break
done
export BOOTSTRAP_COMMAND=$0
PYTHONPATH=$root${PYTHONPATH:+:$PYTHONPATH} exec "$python" -m scripts.bootstrap "$@"
