"""Run ``bootstrap_cluster.sh``."""

import os
import signal
import sys
from pathlib import Path

from scripts.bootstrap.bootstrap import Bootstrap, own_kvstore
from scripts.bootstrap.machines import MachineError, complain
from scripts.bootstrap.options import HELP, UsageError, parse
from scripts.bootstrap.remembered import recall


def main(arguments: list[str]) -> int:
    """Carry out one command line; return the exit status."""
    try:
        options = parse(arguments)
        if options is None:
            print(HELP, end="")
            return 0
        recall(options)
        options.kvstore = options.kvstore or own_kvstore(Path(__file__).parents[2])
        Bootstrap(options, [os.environ.get("BOOTSTRAP_COMMAND", sys.argv[0]), *arguments]).run()
    except UsageError as error:
        complain(f"{error} (--help shows the options)")
        return 2
    except MachineError as error:
        if str(error):
            complain(f"{error.host}: {error}" if error.host else str(error))
        return 1
    except OSError as error:
        complain(str(error))
        return 1
    except KeyboardInterrupt:
        complain("interrupted")
        # Dying of the signal, unlike an exit status, also stops a shell script that called this.
        sys.stdout.flush()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
        return 128 + signal.SIGINT
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
