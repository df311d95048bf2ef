"""Build the guests' disk: Debian 12 with systemd, sshd, Podman, a kubelet and this checkout.

Only this module uses the network, through apt, pip and micromamba as this machine has set them up.
Each stage is kept in ``build/vms`` until its inputs change.

Emulation is slow, so the host does two things in advance. It installs ringkv for the machines and
the pods. And it puts the files of each container image on the disk unpacked: the image's only layer
has just a marker, and ``fill-image`` moves the files there once a guest has loaded it.
"""

import fcntl
import hashlib
import io
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

import click

import kvstore
from scripts.bootstrap.packages import LOCK, Kind, Packages
from tests.support import network_namespaces
from tests.support.earlier_release import LAST_RELEASE, unpack
from tests.support.paths import ROOT
from tests.vms.lab import BUILT, HOST_ADDRESS, HOSTS, source_files

NEEDS: Final = (
    "root on x86-64 Debian, iproute2, debootstrap, QEMU, cc, ssh, etcd, micromamba and seaweedfs"
)
INSTALLATION: Final = f"/opt/ringkv-{kvstore.__version__}"
POD_IMAGE: Final = "localhost/ringkv:check"
LAST_POD_IMAGE: Final = "localhost/ringkv:last"
LAST_SOURCE: Final = BUILT / "last" / "source"
"""The last release, from which the pods are upgraded."""

_DEBIAN: Final = "bookworm"
_KIND: Final = Kind(python="3.14", processor="x86_64", glibc="2.36")
_PACKAGES: Final = (
    "systemd-sysv dbus openssh-server kmod procps iproute2 iptables curl e2fsprogs tiny-initramfs "
    "linux-image-cloud-amd64 containerd containernetworking-plugins podman podman-compose crun "
    "netavark aardvark-dns catatonit"
)
_KUBERNETES: Final = "kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 coredns"
_MASKED_UNITS: Final = (
    "serial-getty@ttyS0 getty-static systemd-{logind,binfmt,sysusers,pstore,firstboot} modprobe@ "
    "ldconfig {dev-{hugepages,mqueue},sys-kernel-{debug,tracing,config}}.mount"
)
"""They would only make each boot longer."""

_LOG: Final = BUILT / "log"


def available() -> bool:
    """Whether this machine has all of `NEEDS`."""
    programs = (
        "debootstrap",
        "qemu-system-x86_64",
        "qemu-img",
        "cc",
        "ssh",
        "etcd",
        "micromamba",
        "weed",
    )
    return (
        network_namespaces.available()
        and os.uname().machine == _KIND.processor
        and all(map(shutil.which, programs))
    )


def build() -> None:
    """Run the stages that are missing or out of date."""
    product = _digest("kvstore", "cluster", "pyproject.toml", LOCK.name)
    settings = _digest("tests/vms/disk.py", "tests/vms/guest_files", "deploy/Containerfile")
    stages: dict[str, tuple[Callable[[], None], str]] = {
        "debian": (_install_debian, f"{_DEBIAN} {_KIND.python} {_PACKAGES}"),
        "kubernetes": (_install_kubernetes, _KUBERNETES),
        "ringkv": (_install_ringkv, f"{_DEBIAN} {product}"),
        "last": (_install_last_release, f"{_DEBIAN} {product} {LAST_RELEASE}"),
        "guest": (_assemble_disk, f"{product} {settings} {LAST_RELEASE}"),
    }
    BUILT.mkdir(parents=True, exist_ok=True)
    with _LOG.open("a") as log:
        fcntl.flock(log, fcntl.LOCK_EX)
        for name, (make, inputs) in stages.items():
            stamp = BUILT / name / "inputs"
            if not stamp.exists() or stamp.read_text() != inputs:
                click.echo(f"building {BUILT / name} ...")
                shutil.rmtree(BUILT / name, ignore_errors=True)
                make()
                stamp.write_text(inputs)


def _install_debian() -> None:
    """Make ``debian/python`` for the containers, and ``debian/system`` for the guests."""
    _shell(f"""
        mkdir debian && cd debian
        mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
        unshare --fork --pid --mount-proc \\
            debootstrap --variant=minbase {_DEBIAN} python $mirror
        micromamba create --yes --always-copy --prefix "$PWD/local" --relocate-prefix /usr/local \\
            --channel conda-forge python={_KIND.python}
        cp -a local/lib python/usr/local
        cp -a local/bin/python* python/usr/local/bin
        rm -rf python/var/cache/apt/archives/*.deb python/usr/share/{{doc,locale,info}}/*
        cp -a python system
        printf '#!/bin/sh\\nexit 101\\n' | install /dev/stdin system/usr/sbin/policy-rc.d
        echo force-unsafe-io > system/etc/dpkg/dpkg.cfg.d/fast
        apt-config dump Acquire::{{http,https,Check-Date,Check-Valid-Until}} \\
            > system/etc/apt/apt.conf
        cp /etc/hosts /etc/resolv.conf system/etc
    """)
    install = f"apt-get install --yes --no-install-recommends {_PACKAGES}"
    _shell(f"apt-get update; {install}; apt-get clean; rm /etc/apt/apt.conf", root="debian/system")


def _install_kubernetes() -> None:
    _shell(
        f'micromamba create --yes --prefix "$PWD/kubernetes" --channel conda-forge {_KUBERNETES}'
    )


def _install_ringkv() -> None:
    """Make ``ringkv/base``, the stand-in for Python's image, and ``ringkv/pod``, with ringkv."""
    wheel, *others = map(str, Packages(BUILT / "packages").collect(_KIND))
    _shell(f"""
        rm -rf wheels && mkdir -p wheels ringkv/dist
        cp {shlex.join(others)} wheels
        cd ringkv
        cp {shlex.join([wheel, str(LOCK)])} dist
        cp -al ../debian/python base
        cp -al ../wheels base
        printf '[global]\\nno-index = true\\nfind-links = /wheels\\n' > base/etc/pip.conf
        cp -al base pod
        cp -al dist pod
    """)
    script = f"""
        python3 -m venv {INSTALLATION} && cd {INSTALLATION}
        bin/pip install --no-cache-dir --no-deps --require-hashes -r /dist/{LOCK.name}
        bin/pip install --no-cache-dir --no-deps /dist/*.whl
        touch complete
        ln -s {INSTALLATION} /opt/ringkv
    """
    _shell(script, root="ringkv/pod")


def _install_last_release() -> None:
    """Make ``last/pod``: like ``ringkv/pod``, but with the last release's wheel."""
    unpack(LAST_RELEASE, LAST_SOURCE, ".")
    _shell(f"""
        cd last
        cp -al ../ringkv/pod pod
        {shlex.quote(sys.executable)} -m pip wheel --no-deps --no-build-isolation \\
            --wheel-dir pod/last ./source
    """)
    _shell("/opt/ringkv/bin/pip install --no-cache-dir --no-deps /last/*.whl", root="last/pod")


def _assemble_disk() -> None:
    """Make the files in ``guest`` with which QEMU starts."""
    _shell(f"""
        mkdir guest && cd guest
        ssh-keygen -q -t ed25519 -N '' -C '' -f key
        cp -a ../debian/system root && cd root
        rm -f etc/hostname etc/cni/net.d/* etc/systemd/system/{{timers,getty}}.target.wants/* \\
            etc/systemd/system/*.wants/{{podman,containerd,cni,e2scrub}}*
        cp -r {shlex.quote(str(Path(__file__).with_name("guest_files")))}/. .
        printf '{HOSTS}' > etc/hosts
        echo 'nameserver {HOST_ADDRESS}' > etc/resolv.conf
        install -D -m 600 ../key.pub root/.ssh/authorized_keys
        install -D usr/bin/catatonit images/pause/pause
        cp ../../kubernetes/bin/kubelet usr/local/bin
        cp -al ../../ringkv/{{base,pod}} images
        cp -al ../../last/pod images/last
        cp -al ../../ringkv/dist root
        cp -al images/pod{INSTALLATION} opt
    """)
    path = "/usr/local/bin:/usr/sbin:/usr/bin"
    _write_image("base", f"docker.io/library/python:{_KIND.python}-slim", Env=[f"PATH={path}"])
    _write_image("pause", "localhost/pause:check", Entrypoint=["/pause", "-P"])
    (variables,) = re.findall(r"(?m)^ENV (.*)", (ROOT / "deploy/Containerfile").read_text())
    for name, tag in (("pod", POD_IMAGE), ("last", LAST_POD_IMAGE)):
        _write_image(name, tag, Env=variables.replace("$PATH", path).split())
    script = f"""
        systemctl enable guest-network keep-time
        systemctl mask {_MASKED_UNITS}
        modules=virtio_pci,virtio_blk,virtio_net
        mktirfs -o /boot/initrd -m no -M no --include-modules=$modules "$(ls /lib/modules)"
    """
    _shell(script, root="guest/root")
    _shell("""
        cd guest
        mv root/boot/vmlinuz-* kernel
        mv root/boot/initrd initrd
        mkfs.ext4 -q -O ^metadata_csum -N 200000 -d root disk 12G
        rm -r root
    """)


def _write_image(name: str, tag: str, **settings: list[str]) -> None:
    """Write an image that has only the marker for ``fill-image``, as ``docker save`` would."""
    layer = _tar({f"is-{name}": b""})
    layers = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
    config = {"architecture": "amd64", "os": "linux", "config": settings, "rootfs": layers}
    config["history"] = [{"created": "2000-01-01T00:00:00Z"}]
    manifest = [{"Config": "config.json", "RepoTags": [tag], "Layers": ["layer.tar"]}]
    files = {
        "manifest.json": json.dumps(manifest).encode(),
        "config.json": json.dumps(config).encode(),
        "layer.tar": layer,
    }
    (BUILT / f"guest/root/images/{name}.tar").write_bytes(_tar(files))


def _tar(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def _digest(*paths: str) -> str:
    digest = hashlib.sha256()
    for name in source_files(*paths):
        if (ROOT / name).is_file():
            digest.update(name.encode() + (ROOT / name).read_bytes())
    return digest.hexdigest()


def _shell(script: str, root: str | None = None) -> None:
    """Run a script in the folder `BUILT`, or with one of its folders as the root directory."""
    command = ["bash", "-euxo", "pipefail", "-c", script]
    if root is not None:
        clean = ["env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin"]
        clean.append("DEBIAN_FRONTEND=noninteractive")
        command = [*clean, "unshare", "--fork", "--pid", "--mount-proc", "--root", root, *command]
    with _LOG.open("ab") as log:
        if subprocess.call(command, cwd=BUILT, stdout=log, stderr=log, umask=0o022):
            sys.exit(f"the guests' disk could not be built: see {_LOG}")
