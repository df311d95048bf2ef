"""A real Prometheus with the rules of `deploy/prometheus`; only their waiting times are cut."""

import json
import re
import subprocess
import urllib.error
import urllib.request
from contextlib import contextmanager

from tests.support.local_clusters import free_ports

OFTEN = "global: {scrape_interval: 1s, evaluation_interval: 1s}\n"
UNKNOWN = {"unknown": set()}
"""In place of the alerts, until Prometheus has asked all nodes."""


@contextmanager
def prometheus(folder):
    """Run it on the folder that the bootstrap script writes, and yield a function for its alerts.

    The function returns the instances by the name of each alert that fires. An alert about the
    whole cluster has none.
    """
    rules = folder / "ringkv-rules.yml"
    rules.write_text(re.sub(r"for: \d+m", "for: 0s", rules.read_text()).replace("[5m]", "[20s]"))
    configuration = folder / "prometheus.yml"
    configuration.write_text(OFTEN + configuration.read_text())
    address = f"127.0.0.1:{free_ports(1)}"
    command = ["prometheus", "--config.file", configuration, "--web.listen-address", address]
    command += ["--storage.tsdb.path", folder / "data"]
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ask(path):
        with direct.open(f"http://{address}/api/v1/{path}", timeout=20) as answer:
            return json.load(answer)["data"]

    def alerts():
        try:
            targets, active = ask("targets")["activeTargets"], ask("alerts")["alerts"]
        except urllib.error.HTTPError as error:  # it is starting
            error.close()
            return UNKNOWN
        except OSError:
            return UNKNOWN
        if not targets or any(target["health"] == "unknown" for target in targets):
            return UNKNOWN
        found = {}
        for labels in (alert["labels"] for alert in active if alert["state"] == "firing"):
            found.setdefault(labels["alertname"], set()).update({labels.get("instance")} - {None})
        return found

    with (folder / "log").open("wb") as log, subprocess.Popen(command, stderr=log) as process:
        try:
            yield alerts
        finally:
            process.terminate()
