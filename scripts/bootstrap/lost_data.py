"""Set aside what remains of a lost node's data, without deleting it or changing its disk.

A node must not use that data again, because it may lack promises that the node has made. An
ordinary directory is renamed. A mount point cannot be renamed, and a symlink must stay, so their
content moves into ``lost+found`` inside them, which a new node ignores.
"""

from typing import Final

HAS_STORE: Final = 'for store in "$1"/db*; do [ ! -d "$store" ] || echo yes; done'
"""Prints something, in a POSIX shell, if the data directory ``$1`` has a store."""

SET_ASIDE: Final = """
set_aside() {
    suffix=lost.$(date +%s)
    if [ ! -L "$1" ]; then
        if [ ! -e "$1" ] || mv -- "$1" "$1.$suffix" 2>/dev/null; then return 0; fi
    elif [ ! -d "$1" ]; then
        echo "$1 links to $(readlink "$1"), which does not exist. Mount the disk, create" \\
            "that directory, and run the same command again" >&2
        return 1
    fi
    kept=$1/lost+found/ringkv.$suffix
    for entry in "$1"/* "$1"/.[!.]*; do
        [ -e "$entry" ] && [ "$entry" != "$1/lost+found" ] || continue
        if ! reason=$(mkdir -p -- "$kept" 2>&1 && mv -- "$entry" "$kept/" 2>&1); then
            echo "the old data cannot be set aside ($reason). Move everything out of $1," \\
                "and run the same command again" >&2
            return 1
        fi
    done
}
"""
"""Defines the function ``set_aside DIRECTORY`` in a POSIX shell."""
