"""Follow the section on Kubernetes of ``docs/operate/containers.md``.

The manifests get the image's name, and requests that fit into one guest. Their probes, hooks and
timeouts stay as they are.
"""

import json
import re
from itertools import takewhile
from pathlib import Path
from typing import Final

import kvstore
from tests.support.paths import ROOT
from tests.vms.bucket import start_bucket, wait_for_backup
from tests.vms.disk import LAST_POD_IMAGE, LAST_SOURCE, POD_IMAGE
from tests.vms.kubernetes_setup import add_volumes, start_control_plane, start_kubelet
from tests.vms.steps import Writes
from tests.vms.terminal import WAIT_S, LabTerminal, block

PAGE: Final = "containers.md"
START: Final = block(PAGE, "certs init")
CREATE_TOKEN, STORE_TOKEN, RESTART = block(PAGE, "tokens create")
STATUS_IN_POD: Final = block(PAGE, "kvstore status")[0]
BACK_UP: Final = block(PAGE, "backup.yaml")
RESTORE: Final = block(PAGE, "kvstore restore")
REPLACE_VOLUME: Final = block(PAGE, "ringkv-lost")

FOLDER: Final = "s3://bucket/ringkv"


def start_last_release(terminal: LabTerminal) -> None:
    _edit_manifests(terminal, source=LAST_SOURCE, image=LAST_POD_IMAGE)
    _first_start(terminal)
    assert kvstore.__version__ not in _releases(terminal)


def upgrade(terminal: LabTerminal) -> None:
    """Apply this release's manifest and image together."""
    _scale(terminal, 3)
    assert _releases(terminal) == {kvstore.__version__}


def rollout(terminal: LabTerminal) -> None:
    """Roll out the token of the ``preStop`` hook. Only the readiness probe guards this rollout."""
    terminal.follow([CREATE_TOKEN, STORE_TOKEN])
    report = terminal.paste(f"{STATUS_IN_POD} || true", status="status --output json")
    assert [node["state"] for node in json.loads(report)["nodes"]] == ["alive"] * 3, report
    terminal.paste(RESTART)
    _wait_for_pods(terminal)


def start_backup(terminal: LabTerminal, folder: str = FOLDER) -> None:
    _edit_manifests(terminal)
    token = _create_token(terminal, "backup")
    terminal.paste(
        f"(env | grep ^AWS_; echo FOLDER={folder}; echo KVSTORE_TOKEN={token}) > backup.env"
    )
    terminal.follow(BACK_UP)
    terminal.until("kubectl logs deployment/ringkv-backup | grep 'can be restored'")


def eviction(terminal: LabTerminal) -> None:
    """Evict two pods, as ``kubectl drain`` does. The second one has to wait for the first."""
    terminal.until(_evict("ringkv-0"))
    answer = terminal.paste(f"{_evict('ringkv-1')} 2>&1 || true")
    assert "disruption budget" in answer, answer
    uid = "kubectl get pod ringkv-1 --output 'jsonpath={.metadata.uid}'"
    before = terminal.paste(uid)
    terminal.until(_evict("ringkv-1"))
    terminal.until(f"{uid} | grep --invert-match {before}")
    _wait_for_pods(terminal)


def scale_up(terminal: LabTerminal) -> None:
    add_volumes(terminal, 1)
    _scale(terminal, 4)
    terminal.wait_for_moves()


def scale_down(terminal: LabTerminal) -> None:
    terminal.paste(STATUS_IN_POD, status="leave --machine ringkv-3.ringkv")
    _scale(terminal, 3)


def lost_volume(terminal: LabTerminal) -> None:
    add_volumes(terminal, 1)
    volume = "kubectl get pvc data-ringkv-1 --output 'jsonpath={.spec.volumeName}'"
    before = terminal.paste(volume)
    terminal.follow(REPLACE_VOLUME)
    assert terminal.paste(volume) != before, "ringkv-1 still has its old volume"
    _wait_for_pods(terminal)


def lose_cluster(terminal: LabTerminal) -> None:
    """Delete everything except the bucket, as soon as that has the last write."""
    wait_for_backup(terminal, FOLDER)
    terminal.paste("kubectl logs deployment/ringkv-backup")  # for the terminal's log
    terminal.paste("""
        kubectl delete --filename deploy/kubernetes
        kubectl delete pods --all --now
        kubectl delete pvc,secrets --all
        rm -r certs
    """)


def restore(terminal: LabTerminal) -> None:
    _edit_manifests(terminal)
    _first_start(terminal)
    start_backup(terminal, f"{FOLDER}-2")
    terminal.follow(RESTORE)
    wait_for_backup(terminal, f"{FOLDER}-2")


def _first_start(terminal: LabTerminal) -> None:
    add_volumes(terminal, 3)
    terminal.follow(START)
    terminal.export(
        KVSTORE_URL="kv://ringkv",
        KVSTORE_CERTS=str(terminal.folder / "certs"),
        KVSTORE_TOKEN=_create_token(terminal, "admin"),
    )
    _wait_for_pods(terminal)


def _releases(terminal: LabTerminal) -> set[str]:
    status = json.loads(terminal.until("(kvstore status --output json || true) | grep ."))
    return {node["figures"]["version"].partition("+")[0] for node in status["nodes"]}


def _edit_manifests(
    terminal: LabTerminal, replicas: int = 3, source: Path = ROOT, image: str = POD_IMAGE
) -> None:
    for file in (source / "deploy/kubernetes").iterdir():
        text = file.read_text().replace("image: ringkv", f"image: {image}")
        text = text.replace("replicas: 3", f"replicas: {replicas}")
        text = re.sub(r"requests: \{cpu.*", "requests: {cpu: 200m, memory: 256Mi}", text)
        (terminal.folder / file.relative_to(source)).write_text(text)


def _create_token(terminal: LabTerminal, role: str) -> str:
    words = {"nodes --metrics": f"{role} --{role}", "> token": f"> {role}-token"}
    terminal.paste(CREATE_TOKEN, **words)
    return (terminal.folder / f"{role}-token").read_text().strip()


def _evict(pod: str) -> str:
    request = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    path = f"/api/v1/namespaces/default/pods/{pod}/eviction"
    return f"kubectl create --raw {path} --filename - <<< '{request}'"


def _scale(terminal: LabTerminal, replicas: int) -> None:
    _edit_manifests(terminal, replicas)
    terminal.paste("kubectl apply --filename deploy/kubernetes/ringkv.yaml")
    terminal.paste(f"kubectl wait pod ringkv-{replicas} --for delete --timeout {WAIT_S}s")
    _wait_for_pods(terminal, replicas)


def _wait_for_pods(terminal: LabTerminal, count: int = 3) -> None:
    """Wait until all pods serve. Each must have started at its first try, without a warning."""
    pods = [f"ringkv-{number}" for number in range(count)]
    terminal.paste(f"kubectl rollout status statefulset ringkv --timeout {WAIT_S}s")
    terminal.wait_for_nodes(*pods)
    for pod in pods:
        restarts = terminal.paste(f"kubectl get pod {pod} --output 'jsonpath={{..restartCount}}'")
        assert restarts == "0", f"{pod} was restarted {restarts} times"
        log = map(json.loads, terminal.paste(f"kubectl logs {pod}").splitlines())
        # Later warnings are about other pods, and about the slow machine.
        for entry in takewhile(lambda entry: entry["event"] != "listening", log):
            assert entry["level"] == "info", f"{pod}: {entry}"


STEPS: Final = {
    start_bucket: Writes.NONE,
    start_control_plane: Writes.NONE,
    start_kubelet: Writes.NONE,
    start_last_release: Writes.AFTERWARDS,
    upgrade: Writes.SUCCEED,
    start_backup: Writes.SUCCEED,
    rollout: Writes.SUCCEED,
    eviction: Writes.SUCCEED,
    scale_up: Writes.SUCCEED,
    scale_down: Writes.SUCCEED,
    lost_volume: Writes.SUCCEED,
    lose_cluster: Writes.NONE,
    restore: Writes.AFTERWARDS,
}
