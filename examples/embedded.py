"""Use the store inside one process, without a server. Writes are durable when the calls return."""

import sys
import tempfile

import kvstore


def main(directory: str) -> None:
    """Count the runs of this program, and store the arguments of each."""
    with kvstore.open(directory) as db:
        runs = db.incr("runs")
        db.put(f"run:{runs}", {"arguments": sys.argv[1:]})
        print("run", runs, "of", len(db.mapping("run:")))


if __name__ == "__main__":
    if len(sys.argv) > 1:
        main(sys.argv[1])
    else:
        with tempfile.TemporaryDirectory() as temporary:
            main(temporary)
            main(temporary)
