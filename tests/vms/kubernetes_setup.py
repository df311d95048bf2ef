"""An empty Kubernetes cluster whose only kubelet runs in a guest.

The control plane and CoreDNS run in the lab without emulation. The lab resolves names and reaches
pods as a pod of the namespace ``default`` does.
"""

import secrets
from typing import Final

from tests.vms.guest import Guest
from tests.vms.lab import HOST_ADDRESS
from tests.vms.terminal import LabTerminal

_POD_NETWORK: Final = "10.244.0.0/24"
"""As in ``guest_files/etc/cni``."""

_API_SERVER: Final = f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir .
    --token-auth-file tokens --bind-address {HOST_ADDRESS} --advertise-address {HOST_ADDRESS}
    --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer lab
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
    --disable-admission-plugins ServiceAccount --kubelet-preferred-address-types InternalIP"""

_COREFILE: Final = """\
.:53 {
    kubernetes cluster.local {
        kubeconfig .kube/config lab
        ttl 30
    }
    cache 30
    loadbalance
}
"""

_RESOLVER: Final = f"""\
nameserver {HOST_ADDRESS}
search default.svc.cluster.local svc.cluster.local cluster.local
options ndots:5
"""

_VOLUME: Final = """
apiVersion: v1
kind: PersistentVolume
metadata: {name: NAME}
spec:
  capacity: {storage: 20Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /volumes/NAME}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]
"""


def start_control_plane(terminal: LabTerminal) -> None:
    lab, token = terminal.lab, secrets.token_hex()
    (lab.folder / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    (lab.folder / "Corefile").write_text(_COREFILE)
    (lab.folder / "resolv.conf").write_text(_RESOLVER)
    terminal.paste("openssl genrsa -out ~/accounts.key 2048")
    lab.spawn("etcd --data-dir etcd --heartbeat-interval 500 --election-timeout 2500")
    lab.spawn(_API_SERVER)
    terminal.until("test -s ~/apiserver.crt")
    terminal.paste(f"""
        kubectl config set-cluster lab --server https://{HOST_ADDRESS}:6443 \\
            --certificate-authority ~/apiserver.crt --embed-certs
        kubectl config set-credentials lab --token {token}
        kubectl config set-context lab --cluster lab --user lab
        kubectl config use-context lab
    """)
    terminal.until("kubectl get --raw /readyz")
    options = "--kubeconfig .kube/config --leader-elect=false --secure-port 0"
    lab.spawn(f"kube-controller-manager {options} --node-monitor-grace-period 30m")
    lab.spawn(f"kube-scheduler {options}")
    lab.spawn("coredns")


def start_kubelet(terminal: LabTerminal) -> None:
    guest = Guest(1)
    guest.replace()
    terminal.paste(f"ip route replace {_POD_NETWORK} via {guest.address}")
    terminal.paste(f"ssh {guest.name} 'cat > /etc/kubeconfig' < ~/.kube/config")
    script = """
        modprobe loop
        systemctl start containerd
        for image in pause pod last; do
            ctr --namespace k8s.io images import /images/$image.tar
            fill-image $image
        done
        systemctl start kubelet
    """
    terminal.on(guest, script)
    terminal.until(f"kubectl wait node {guest.name} --for condition=Ready")
    # Without this label, all pods may share the guest despite their anti-affinity.
    terminal.paste(f"kubectl label node {guest.name} kubernetes.io/hostname-")


def add_volumes(terminal: LabTerminal, count: int) -> None:
    """Offer new volumes. As in a cloud, each is a file system of root's, with ``lost+found``."""
    for _ in range(count):
        name = f"volume-{secrets.token_hex(4)}"
        script = f"""
            mkdir -p /volumes/{name} && cd /volumes
            mkfs.ext4 -q -E lazy_journal_init=1 {name}.raw 4G
            mount -o loop,noinit_itable {name}.raw {name}
        """
        terminal.on(Guest(1), script)
        terminal.paste(f"kubectl create --filename - <<< '{_VOLUME}'", NAME=name)
