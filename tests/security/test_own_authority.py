"""A company's own authority, made with `openssl`."""

import re
import shutil
import subprocess

import pytest

from kvstore.cli.local.local_cluster import HOST
from kvstore.security.certificates import create_certificate, create_node_certificate
from kvstore.security.identity import ADMIN_NAME
from tests.support.cluster_processes import command_here, make_cluster
from tests.support.local_clusters import running
from tests.support.paths import ROOT

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")

PAGE = (ROOT / "docs/operate/security.md").read_text()
AS_IN_THE_MANUAL = re.search(r"```bash\n(openssl req .*?)```", PAGE, re.DOTALL)[1]
PLAIN = re.sub(r'-addext "keyUsage.*?"', "", AS_IN_THE_MANUAL)


@pytest.mark.long
@pytest.mark.parametrize("command", [AS_IN_THE_MANUAL, PLAIN], ids=["manual", "plain"])
def test_doctor_names_what_an_authority_lacks(command, tmp_path):
    subprocess.run(["bash", "-ec", command], cwd=tmp_path, check=True, capture_output=True)
    create_certificate(tmp_path, tmp_path, "admin", ADMIN_NAME, ())
    create_node_certificate(tmp_path, tmp_path / "node", [HOST])
    options = ["--slot-count", "16", "--certs", str(tmp_path / "node"), "--insecure"]
    with running(make_cluster(tmp_path / "data", 1, options)) as cluster:
        url = f"{cluster.url}/?certs={tmp_path}"
        done = command_here("doctor", "--dir", str(tmp_path), url=url)
    assert ("Healthy: 1 node" in done.stdout) or command == PLAIN, done.stdout
    assert ("key usage extension" in done.stdout) == (command == PLAIN), done.stdout
    assert ("An authority of your own" in done.stdout) == (command == PLAIN)
