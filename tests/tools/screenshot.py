"""Renew the picture of the dashboard in the README: a small cluster with data, load and a failure.

python -m tests.tools.screenshot
"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event

from rich.console import Console

from kvstore.cli.local.demo import load_cities
from kvstore.cli.local.steady_load import SteadyLoad
from kvstore.client import connect
from tests.support.browser import CHROMIUM, running_browser
from tests.support.local_clusters import new_cluster, running

PICTURE = Path("docs/operate/dashboard.png")
LOAD_S = 60
"""The charts have a sample every five seconds."""


def main() -> int:
    """Start the cluster, wait until there is something to see, and save the picture."""
    if CHROMIUM is None:
        sys.exit("There is no chromium on PATH. Install it: apt-get install chromium")
    with TemporaryDirectory() as directory, running(new_cluster(Path(directory))) as cluster:
        with connect(cluster.url, timeout=60) as client:
            load_cities(client, Console(stderr=True), Event())
        with SteadyLoad(cluster.url), running_browser() as browser:
            page = browser.new_page(viewport={"width": 1200, "height": 900})
            page.goto(f"http://127.0.0.1:{cluster.nodes[0].http_port}/")
            page.wait_for_timeout(1_000 * LOAD_S)
            page.wait_for_selector("#state.good", timeout=120_000)
            page.get_by_role("button", name="city:").click()
            page.locator("#keys li[data-name]").nth(1).click()
            page.wait_for_selector("#value pre")
            page.screenshot(path=PICTURE, full_page=True)
    print(f"{PICTURE}: {PICTURE.stat().st_size // 1024} KiB")
    return 0


if __name__ == "__main__":
    sys.exit(main())
