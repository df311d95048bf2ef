"""The services of deploy/systemd start replicas and gateways with the settings of the manual."""

import re
import shlex

from kvstore.cli.serving import gateway, serve
from tests.support.paths import ROOT


def arguments(unit, **variables):
    """Return the arguments of a unit's command, as systemd makes them."""
    text = (ROOT / "deploy/systemd" / unit).read_text()
    words = re.search(r"^ExecStart=(.*)$", text, re.MULTILINE)[1].replace("%i", "chat").split()
    found = []
    for word in words:  # "$NAME" stands for several words
        found += shlex.split(variables[word[1:]]) if word.startswith("$") else [word]
    return found


def test_the_units_start_what_the_manual_says():
    blocks = re.findall(r"```ini\n(.*?)```", (ROOT / "docs/use/serving.md").read_text(), re.DOTALL)
    variables, of_gateway = (dict(re.findall("(.*?)=(.*)", block)) for block in blocks)
    command = arguments("ringkv-model@.service", **variables)
    assert command[:3] == ["/opt/ringkv/bin/kvstore", "models", "serve"]
    found = serve.make_context("serve", command[3:]).params
    assert (found["name"], found["room"], found["port"]) == ("chat", 1, 8100)  # vLLM fills a GPU
    assert " ".join(found["engine"]) == variables["ENGINE"]
    command = arguments("ringkv-gateway.service", **of_gateway)
    assert command[:3] == ["/opt/ringkv/bin/kvstore", "models", "gateway"]
    assert gateway.make_context("gateway", command[3:]).params["host"] == "10.0.0.1"
