"""Run a node's command line with a wall clock that follows the slow monotonic clock.

The node would otherwise see its wall clock jump all the time, and ask its peers (rule 50).
"""

import sys
import time

from kvstore.__main__ import main

if __name__ == "__main__":
    offset_ns = time.time_ns() - time.monotonic_ns()
    time.time_ns = lambda: offset_ns + time.monotonic_ns()
    sys.argv = sys.argv[sys.argv.index("kvstore") :]
    main()
