"""The page of a node's settings, the environment variables and the configuration file."""

import re
from collections.abc import Iterator
from typing import Final

from kvstore.server.settings import OPTIONS, flags_of
from scripts.reference import CHECKOUT
from scripts.reference.markdown import code, escape, table

VARIABLES: Final = {
    "KVSTORE_URL": (
        "clients, commands",
        "the cluster's [URL](#the-url-of-a-cluster); by default the nodes of `make run`",
    ),
    "KVSTORE_TOKEN": (
        "clients, commands",
        "an [access token](../operate/security.md#tokens), or `@FILE`",
    ),
    "KVSTORE_CERTS": ("clients, commands", "a folder with the cluster's `ca.crt`; turns TLS on"),
    "KVSTORE_TIMEOUT": ("commands", "the same as `--timeout`"),
    "KVSTORE_CONFIG": ("commands", "the path of the [configuration file](#configuration-file)"),
    "KVSTORE_SETTINGS_FILE": ("nodes", "the same as `--settings-file`"),
    "KVSTORE_CONTROL_URL": ("nodes", "`kvstore up` sets it for its nodes; do not set it yourself"),
    "KVSTORE_ENGINE_KEY": ("`kvstore models serve`", "the same as `--engine-key`"),
    "XDG_CACHE_HOME": (
        "model downloads",
        "the cache is `ringkv/models` in this folder; by default `~/.cache`",
    ),
}
"""Who reads each variable that is no setting of a node, and its meaning."""

_URL: Final = (
    (
        "`HOST:PORT,...`",
        "any nodes of the cluster; the client learns the others from them",
        "port 7401",
    ),
    ("`TOKEN@`", "an access token", "`KVSTORE_TOKEN`"),
    ("`timeout`", "seconds for a whole call, retries included", "5"),
    ("`connect_timeout`", "seconds for making one connection; again after its TLS handshake", "2"),
    ("`cluster`", "use only nodes whose `--cluster` is this name", "any cluster"),
    ("`certs`", "a folder with the cluster's `ca.crt`", "`KVSTORE_CERTS`"),
    ("`tls=true`", "use TLS, and trust the operating system's authorities", ""),
)


def page() -> Iterator[str]:
    """Yield the blocks of the page."""
    known = {*VARIABLES, *map(_variable, OPTIONS)}
    if unknown := _variables_in_source() - known:
        raise ValueError(f"describe {', '.join(sorted(unknown))} in VARIABLES of {__file__}")
    yield "# Settings and environment variables"
    yield "## Node settings"
    yield (
        "Each setting has a flag of `kvstore serve`, an environment variable, and a name in the "
        "TOML file of `--settings-file`, such as `http_port = 8401`. A flag overrides the "
        "environment, and the environment overrides the file. An unknown name is an error. "
        "`--replicas` (or `--copies`) is the replication factor."
    )
    yield table(("in the file", "flag", "variable", "meaning", "default"), map(_setting, OPTIONS))
    yield "## Other environment variables"
    rows = ((f"`{name}`", *about) for name, about in VARIABLES.items())
    yield table(("variable", "read by", "meaning"), rows)
    yield "## The URL of a cluster"
    yield code("kv://TOKEN@db1:7401,db2:7401/?timeout=2&certs=/etc/ringkv/certs")
    yield table(("part", "meaning", "default"), _URL)
    yield "## Configuration file"
    yield (
        "Defaults of the commands can stand in `~/.config/kvstore/config.toml` (on Linux; `kvstore "
        "--help` shows the path), with a table for each command. `url`, `timeout` and `output` may "
        "also stand at its top. Flags, the environment and a node's settings file override it."
    )
    yield code('url = "kv://10.0.0.1:7401,10.0.0.2:7401"\n\n[scan]\noutput = "json"', "toml")


def _variable(setting: str) -> str:
    return f"KVSTORE_{setting.upper()}"


def _setting(name: str) -> tuple[str, ...]:
    _, form, about = OPTIONS[name]
    meaning, _, default = escape(about).removesuffix("]").partition(" [")
    flags = ", ".join("`" + f"{flag} {form}".strip() + "`" for flag in flags_of(name))
    return f"`{name}`", flags, f"`{_variable(name)}`", meaning, default or "off"


def _variables_in_source() -> set[str]:
    texts = (file.read_text("utf-8") for file in (CHECKOUT / "kvstore").rglob("*.py"))
    return {name for text in texts for name in re.findall(r'"(KVSTORE_\w+)"', text)}
