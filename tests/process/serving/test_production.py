"""The manual's tokens, certificates and nginx configuration work as they stand there."""

import asyncio
import json
import re
import shlex
import shutil
import socket
import subprocess
import urllib.error
import urllib.request
from contextlib import contextmanager, suppress

import pytest

import kvstore
from kvstore.models import Registry
from kvstore.security.access import Access
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tls import client_context
from tests.support.certificates import administration, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.cluster_processes import command_here
from tests.support.model_services import files_of, publish, services
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S, until, wait_for

MANUAL = (ROOT / "docs/use/serving.md").read_text().replace("\\\n", "")
NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")


def rights(name):
    """Return what the manual lets a token read and write."""
    words = shlex.split(re.search(f"tokens create {name} (.*)", MANUAL)[1], comments=True)
    pairs = list(zip(words[::2], words[1::2], strict=True))
    return {
        kind: [prefix.encode() for option, prefix in pairs if option == f"--{kind}"]
        for kind in ("read", "write")
    }


@contextmanager
def nginx(gateway, machine, folder):
    """Run nginx in front of a gateway, and give its address."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    text = re.search("```nginx\n(.*?)```", MANUAL, re.DOTALL)[1]
    text = re.sub(r"10\.0\.0\.\d:8000", gateway.removeprefix("https://"), text)
    text = text.replace("listen 443", f"listen {address}")
    text = text.replace("/etc/nginx/models", f"{machine}/node")
    text = text.replace("/etc/ringkv/public", str(machine))
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    head = "daemon off; master_process off; pid pid; events {}"
    (folder / "nginx.conf").write_text(f"{head} http {{ access_log off; {paths} {text} }}")
    with subprocess.Popen([NGINX, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            yield f"https://{address}"
        finally:
            process.terminate()


def check_service(url, tokens, certs, folder):
    def revision(address):
        body = json.dumps({"model": "chat", "prompt": "Tokyo"}).encode()
        headers = {"Authorization": f"Bearer {tokens['ada']}"}
        request = urllib.request.Request(f"{address}/v1/completions", body, headers)
        with suppress(OSError):
            try:
                with urllib.request.urlopen(request, context=trusted) as answer:
                    return answer.headers["X-Revision"]
            except urllib.error.HTTPError as error:
                error.close()
        return None

    def models(*words, token="admin"):
        done = command_here("models", *words, url=url(token))
        assert done.returncode == 0, done.stderr
        return done.stdout

    trusted = client_context(certs / "client")
    authority = shutil.copytree(certs, folder / "authority")
    words = re.search("kvstore (certs service .*)", MANUAL)[1].replace("10.0.0.1", "127.0.0.1")
    assert command_here(*words.split(), "--certs", str(authority)).returncode == 0
    tls = ("--certs", str(authority / "gpu1"))
    with kvstore.connect(url("admin")) as db:
        publish(Registry(db), "chat")
        Registry(db).publish("chat", files_of({"Tokyo": "Japan"}))
    with kvstore.connect(url("chat-replica")) as db, pytest.raises(kvstore.AuthError):
        Registry(db).promote("chat", 2)
    with services(url("chat-replica"), folder) as run:
        replica = run.replica("chat", *tls)
        run.url = url("gateway")
        gateway = run.gateway(*tls, "--requests", "1000", "--tokens", "100000")
        wait_for(lambda: revision(gateway.url) == "1", "it answers")
        models("promote", "chat", "2", "--wait")
        wait_for(lambda: "ada" in models("usage"), "it is counted")
        assert "gateway" in models("replicas")
        if NGINX:
            with nginx(gateway.url, authority / "gpu1", folder) as address:
                wait_for(lambda: revision(address) == "2", "it answers behind nginx")
        for words in ("list", "list chat", "rollback chat", "promote chat 2"):
            models(*words.split(), token="record")  # it needs no access to the service
        for part in (replica, gateway):
            assert not re.search('"level": "(warning|error)"', part.log.read_text())


@pytest.mark.long
async def test_the_production_example(certs, tmp_path):
    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            tokens = {
                name: await make_token(record, name, **rights(name))
                for name in ("chat-replica", "gateway", "ada")
            }
            tokens["record"] = await make_token(record, "r", read=[b"model:"], write=[b"model:"])
            tokens["admin"] = await make_token(record, "admin", admin=True)

        def url(name):
            return f"kv://{tokens[name]}@{site.address}/?certs={certs / 'client'}&timeout={WAIT_S}"

        guard = site.security.guard
        await until(
            lambda: isinstance(guard.admit(tokens["admin"], "", "test"), Access), "tokens are known"
        )
        await asyncio.to_thread(check_service, url, tokens, certs, tmp_path)
