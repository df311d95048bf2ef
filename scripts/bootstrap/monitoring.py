"""Write the configuration with which Prometheus watches the cluster, into DIR/prometheus.

Prometheus runs with this folder as it is. An existing Prometheus needs the folder's files, and the
parts of its ``prometheus.yml``.
"""

import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from scripts.bootstrap.options import Node
from scripts.bootstrap.packages import ROOT

RULES: Final = ROOT / "deploy" / "prometheus" / "ringkv-rules.yml"

_CONFIGURATION: Final = """\
rule_files: [{rules}]
scrape_configs:
  - job_name: ringkv
    scheme: {scheme}
{access}    static_configs:
      - targets: {targets}
"""
_ACCESS: Final = """\
    authorization: {credentials_file: ringkv.token}
    tls_config: {ca_file: ca.crt}
"""


def write_configuration(folder: Path, nodes: Sequence[Node], certs: Path | None) -> None:
    """Write everything but the token; the nodes may have changed."""
    folder.mkdir(exist_ok=True)
    shutil.copy(RULES, folder)
    if certs is not None:
        shutil.copy(certs / "ca.crt", folder)
    text = _CONFIGURATION.format(
        rules=RULES.name,
        scheme="https" if certs is not None else "http",
        access=_ACCESS if certs is not None else "",
        targets=json.dumps([node.http_address for node in nodes]),
    )
    (folder / "prometheus.yml").write_text(text)


def write_token(file: Path, token: str) -> None:
    """Keep a token where only this user can read it."""
    file.touch(mode=0o600)
    file.write_text(token)
