"""Entry point of the owner process of an embedded store. Every release starts it by this name."""

import sys

from kvstore.embedded.owner import main

if __name__ == "__main__":
    main(*sys.argv[1:8])
