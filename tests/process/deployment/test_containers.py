"""The files in `deploy/` for containers.

No container runs here. Instead the commands of the files run as processes, with the variables that
stand there, each in a network of its own where the names of the other containers are known.
"""

import json
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from tests.support import network_namespaces
from tests.support.network_namespaces import Namespaces
from tests.support.paths import ROOT
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not network_namespaces.available(), reason="needs root and ip"),
]

DEPLOY = ROOT / "deploy"
BIN = Path(sys.executable).parent
PAGE = (DEPLOY.parent / "docs/operate/containers.md").read_text()
SET_ZONES = re.search(r"\$ (kvstore rebalance --machine .*)", PAGE)[1]
IN_CONTAINER = 'mount --bind "$1" /etc/hosts; shift; exec "$@"'


def of_the_image(folder):
    """The variables of the Containerfile, with a folder of the test for the data."""
    line = re.search(r"^ENV (.*)", (DEPLOY / "Containerfile").read_text(), re.MULTILINE)[1]
    variables = dict(re.findall(r"(KVSTORE_\w+)=(\S+)", line))
    return variables | {"KVSTORE_DATA_DIR": str(folder), "PATH": f"{BIN}:/usr/sbin:/usr/bin:/bin"}


def in_compose(folder):
    """Each service of `compose.yaml`: its name, command and variables."""
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    for name, service in services.items():
        yield name, ["kvstore", "serve"], of_the_image(folder / name) | service["environment"]


def in_kubernetes(folder):
    """Each pod of `ringkv.yaml`, with certificates as `docs/operate/containers.md` makes them."""
    certs = folder / "certs"
    names = [f"ringkv-{number}" for number in range(4)]
    kvstore("certs", "init", "--certs", certs)
    hosts = [option for name in names for option in ("--host", f"{name}.ringkv")]
    kvstore("certs", "node", "ringkv", "--certs", certs, "--host", "ringkv", *hosts)
    container = pod()["containers"][0]
    for name in names:
        variables = {"KVSTORE_NAME": name}
        for variable in container["env"]:
            text = variable.get("value", "").replace("$(KVSTORE_NAME)", name)
            variables |= {variable["name"]: text} if text else {}
        variables["KVSTORE_CERTS"] = str(certs / "ringkv")
        if name in ("ringkv-1", "ringkv-3"):
            variables["KVSTORE_PROCESSES"] = "2"
        yield f"{name}.ringkv", container["command"], of_the_image(folder / name) | variables


def pod():
    """What the StatefulSet says of each pod."""
    (found,) = [
        each
        for each in yaml.safe_load_all((DEPLOY / "kubernetes/ringkv.yaml").read_text())
        if each["kind"] == "StatefulSet"
    ]
    return found["spec"]["template"]["spec"]


def hosts_file(network, names):
    """The text of ``/etc/hosts`` in each container."""
    lines = [f"{network.host(number)} {name}\n" for number, name in enumerate(names, 1)]
    lines += [f"{network.host(number)} ringkv\n" for number in (1, 2, 3)]  # the headless service
    return "127.0.0.1 localhost\n" + "".join(lines)


def probes(containers):
    """The commands that succeed in a healthy container."""
    yield [sys.executable, DEPLOY / "healthy.py"]
    if containers is in_kubernetes:
        path = pod()["containers"][0]["readinessProbe"]["httpGet"]["path"]
        yield ["curl", "--fail", "--insecure", f"https://127.0.0.1:8401{path}"]


def back_up(folder, inside, token):
    """Run the container of `backup.yaml` until it has a point, with a folder for the bucket."""
    manifest = yaml.safe_load((DEPLOY / "kubernetes/backup.yaml").read_text())
    (container,) = manifest["spec"]["template"]["spec"]["containers"]
    (folder / "ca").mkdir()
    shutil.copy(folder / "certs/ca.crt", folder / "ca")
    variables = {each["name"]: each.get("value", "") for each in container["env"]}
    variables |= of_the_image(folder / "unused")
    variables |= {"KVSTORE_CERTS": folder / "ca", "KVSTORE_TOKEN": token}
    command = [word.replace("$(FOLDER)", f"{folder}/points") for word in container["command"]]
    log = folder / "backup.log"
    with log.open("w") as out:
        saving = subprocess.Popen([*inside, *command], env=variables, stdout=out, stderr=out)
    try:
        wait_for(lambda: "can be restored" in log.read_text(), "the backup has a point")
    finally:
        saving.terminate()
        assert saving.wait() == 0, log.read_text()


def kvstore(*arguments):
    command = [BIN / "kvstore", *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "containers", [in_compose, pytest.param(in_kubernetes, marks=pytest.mark.longest)]
)
def test_the_containers_become_a_cluster(containers, tmp_path):
    found = list(containers(tmp_path))
    network, hosts = Namespaces(4), tmp_path / "hosts"
    hosts.write_text(hosts_file(network, [name for name, *_ in found]))

    def inside(number):
        with_names = ["unshare", "--mount", "sh", "-ec", IN_CONTAINER, "container", hosts]
        return [*network.prefix(number), *with_names]

    def run(number, *command, **variables):
        environment = found[number - 1][2] | variables
        return subprocess.run(
            [*inside(number), *command], env=environment, capture_output=True, text=True
        )

    with ExitStack() as stack:
        stack.enter_context(network)

        def start(number, **variables):
            name, command, environment = found[number - 1]
            log = stack.enter_context((tmp_path / f"{name}.log").open("ab"))
            process = subprocess.Popen(
                [*inside(number), *command], env=environment | variables, stderr=log
            )
            stack.callback(process.wait)
            stack.callback(process.terminate)
            return process

        def wait_healthy(number):
            wait_for(
                lambda: not any(run(number, *probe).returncode for probe in probes(containers)),
                f"{number} is healthy",
            )

        processes = [start(number) for number in (1, 2, 3)]
        for number in (1, 2, 3):
            wait_healthy(number)
        if containers is in_kubernetes:
            create, as_admin = (
                ("kvstore", "tokens", "create"),
                {"KVSTORE_CERTS": tmp_path / "certs"},
            )
            admin = run(1, *create, "a", "--metrics", **as_admin)
            assert admin.returncode == 0, admin.stderr
            stop = pod()["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
            stopped = run(1, *stop, KVSTORE_TOKEN=admin.stdout.strip())
            assert "yes: all keys" in stopped.stdout, stopped  # the hook repeats after a "no"

            token = {"KVSTORE_TOKEN": run(1, *create, "b", "--admin", **as_admin).stdout.strip()}
            run(1, *SET_ZONES.split(), **token).check_returncode()

            back_up(tmp_path, inside(4), run(1, *create, "c", "--backup", **as_admin).stdout)

            # The volume of one node is lost.
            processes[1].terminate()
            processes[1].wait()
            shutil.rmtree(found[1][2]["KVSTORE_DATA_DIR"])
            start(2, LOST_NODE="ringkv-1")
            wait_healthy(2)

            # Another one joins, leaves, and comes back with its old volume.
            fourth = start(4)
            wait_healthy(4)
            run(1, "kvstore", "leave", "--machine", found[3][0], **token).check_returncode()
            fourth.terminate()
            fourth.wait()
            start(4)
            wait_healthy(4)
            members = json.loads(run(1, "kvstore", "members", "--output", "json", **token).stdout)
            zones = {member["name"]: member["zone"] for member in members}
            assert zones == {
                "ringkv-0": "a",
                "ringkv-1": "b",
                "ringkv-1.1": "b",
                "ringkv-2": "c",
                "ringkv-3": "",
                "ringkv-3.1": "",
            }
        else:
            url = "kv://n1,n2,n3"
            assert run(2, "kvstore", "put", "greeting", "hello", "--url", url).returncode == 0
            assert run(3, "kvstore", "get", "greeting", "--url", url).stdout == "hello\n"


@pytest.mark.longest
@pytest.mark.timeout(600)
def test_a_running_cluster_gets_names_for_other_namespaces(tmp_path):
    pods = list(in_kubernetes(tmp_path))[:3]
    section = PAGE.partition("### Callers in other namespaces")[2]
    domain = re.search(r"domain=(\S+)", section)[1]
    network, same, other = Namespaces(4), tmp_path / "same", tmp_path / "other"
    short = hosts_file(network, [name for name, *_ in pods])
    other.write_text(short.replace("ringkv\n", f"{domain}\n"))
    same.write_text(short + other.read_text())
    caller = {
        "PATH": pods[0][2]["PATH"],
        "KVSTORE_CERTS": tmp_path / "certs",
        "KVSTORE_URL": f"kv://{domain}",
    }

    def inside(number):
        """The fourth container is in another namespace, where the short names are unknown."""
        with_names = ["unshare", "--mount", "sh", "-ec", IN_CONTAINER, "container"]
        return [*network.prefix(number), *with_names, other if number == 4 else same]

    def run(number, command, environment):
        command = [*inside(number), *command]
        return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True)

    def shell(line):
        return run(4, ["bash", "-c", line], caller)

    def start(number):
        _, command, environment = pods[number - 1]
        environment["KVSTORE_SLOT_COUNT"] = "64"
        process = stack.enter_context(
            subprocess.Popen([*inside(number), *command], env=environment)
        )
        stack.callback(process.terminate)
        return process

    def wait_until_it_can_stop(number):
        environment = pods[number - 1][2] | {"KVSTORE_TOKEN": caller["KVSTORE_TOKEN"]}
        hook = pod()["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
        assert "yes: " in run(number, hook, environment).stdout

    def wait_healthy(number):
        healthy = [sys.executable, DEPLOY / "healthy.py"]
        wait_for(lambda: not run(number, healthy, pods[number - 1][2]).returncode, "it is healthy")

    with network, ExitStack() as stack:
        shell(re.search(r"kvstore certs node.*", section)[0]).check_returncode()
        processes = {number: start(number) for number in (1, 2, 3)}
        for number in processes:
            wait_healthy(number)
        made = run(1, ["kvstore", "tokens", "create", "a", "--admin"], caller)
        caller["KVSTORE_TOKEN"] = made.stdout.strip()
        run(1, ["kvstore", "put", "greeting", "hello"], caller).check_returncode()
        for number in (3, 2, 1):
            wait_until_it_can_stop(number)
            processes[number].terminate()
            processes[number].wait()
            pods[number - 1][2]["DOMAIN"] = domain
            start(number)
            wait_healthy(number)
        alive = rf"alive .*\.{domain}:"
        wait_for(
            lambda: len(re.findall(alive, shell("kvstore status").stdout)) == 4,
            "all processes have their new names",
        )
        assert shell("kvstore get greeting").stdout == "hello\n"
        shell(f"kvstore backup {tmp_path}/backups").check_returncode()
        wait_until_it_can_stop(2)
