"""Keep the options that describe a cluster in DIR/options.json, for later runs.

An option on the command line replaces the one that is kept. ``--insecure`` is not recalled for a
cluster that has certificates: that is open only in a run that says so.

The options after ``--`` are not kept: some are for one start only, and those of a service are in
its ``node.toml``, which the operator may change. The exception is ``--processes``, which a node
needs at every start, and a new machine should get too. It changes an existing ``node.toml`` only in
the run that gives it.
"""

import json
import sys
from pathlib import Path
from typing import Final

from kvstore.system.paths import exists, is_dir
from scripts.bootstrap.options import Options, UsageError, field_of, shown

_FILE: Final = "options.json"
_KEPT: Final = (
    *("--cluster", "--kvstore", "--remote-dir", "--remote-kvstore"),
    *("--ssh", "--ssh-always", "--ssh-user", "--insecure", "--processes"),
)
_ONLY_WITHOUT_HOSTS: Final = ("--insecure", "--kvstore", "--ssh-always")
"""A list of hosts may begin a new cluster, or a new release. No option switches these off."""


def recall(options: Options) -> None:
    """Add the options of earlier runs that the command line does not give, and say so."""
    file = options.dir / _FILE
    try:
        kept = dict(json.loads(file.read_text(encoding="utf-8"))) if exists(file) else {}
    except (ValueError, TypeError) as error:
        raise UsageError(f"{file} is damaged ({error}): remove it, and give all options") from None
    if options.hosts or options.hosts_file:
        kept = {name: value for name, value in kept.items() if name not in _ONLY_WITHOUT_HOSTS}
    if options.secure:
        kept.pop("--insecure", None)
    elif is_dir(options.certs) and kept.pop("--insecure", None) and not options.insecure:
        print(
            f"--insecure of an earlier run is not used, because {options.certs} has certificates",
            file=sys.stderr,
        )
    words: list[str] = []
    for option in _KEPT:
        if option in kept and option not in options.given:
            value = kept[option]
            setattr(options, field_of(option), value)
            options.given.add(option)
            text = shown(value) if isinstance(value, list) else value
            words += [option] if value is True else [option, text]
    if words:
        print(f"Options of earlier runs, from {file}: {shown(words)}", file=sys.stderr)


def remember(options: Options) -> None:
    """Keep the options of this run, which have worked."""
    kept = {name: getattr(options, field_of(name)) for name in _KEPT if name in options.given}
    write_private(options.dir / _FILE, kept)


def write_private(file: Path, document: object) -> None:
    """Replace a JSON file that only its owner may read: a command or a URL may have a password."""
    new = file.with_name(f"{file.name}.new")
    new.touch(mode=0o600)
    new.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
    new.replace(file)
