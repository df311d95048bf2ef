"""Hide the C extension. With this folder in PYTHONPATH, it runs first."""

import sys

sys.modules["kvstore.cluster.replication._gets"] = None
