# SPDX-License-Identifier: GPL-2.0-or-later
"""The files that make a Debian machine a node of Kubernetes. They lie where kubeadm puts them."""

from __future__ import annotations

import base64
import hashlib
import io
import json
import tarfile
from collections.abc import Mapping

from tools.lab.kubernetes.control_plane import ControlPlane
from tools.lab.machines import initramfs, network
from tools.lab.san import fabric

PACKAGES = ("containerd", "crun", "multipath-tools", "open-iscsi")
API_ADDRESS = f"{network.SUBNET}.100"
API_SERVER = f"{API_ADDRESS}:6443"
IMAGE = "localhost/lab:1"
IDENTITY = "/var/lib/kubelet/pki/kubelet-client-current.pem"
START = f"""
set -e
chmod 600 {IDENTITY}
systemctl restart containerd iscsid multipathd systemd-journald
ctr --namespace k8s.io images import /root/image.tar
systemctl enable --now kubelet
"""

# As in Kubernetes' own package, with kubeadm's arguments. Statistics would keep an emulated CPU busy.
_UNIT = """\
[Unit]
Description=kubelet: The Kubernetes Node Agent
Wants=network-online.target
After=network-online.target

[Service]
ExecStart=/usr/bin/kubelet --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml \\
  --node-ip={} --housekeeping-interval=10m
Restart=always
StartLimitInterval=0
RestartSec=10

[Install]
WantedBy=multi-user.target
"""
_KUBECONFIG = f"""\
apiVersion: v1
clusters:
- cluster:
    certificate-authority-data: {{}}
    server: https://{API_SERVER}
  name: default-cluster
contexts:
- context:
    cluster: default-cluster
    namespace: default
    user: default-auth
  name: default-context
current-context: default-context
kind: Config
preferences: {{{{}}}}
users:
- name: default-auth
  user:
    client-certificate: {IDENTITY}
    client-key: {IDENTITY}
"""
_SETTINGS = """\
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
enableControllerAttachDetach: false  # no controller runs
enableServer: false
healthzPort: 0
authentication: {webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
evictionHard: {memory.available: 1Mi}
resolvConf: ""
"""
# An emulated CPU starts crun much faster than runc.
_CONTAINERD = f"""\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IMAGE}"
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {{ BinaryName = "/usr/bin/crun" }}
"""
# Pods use the node's network. Without any such file the node would never be ready.
_CNI = {"cniVersion": "1.0.0", "name": "none", "plugins": [{"type": "loopback"}]}


def tar(files: Mapping[str, bytes]) -> bytes:
    """Pack files. Those in a directory ``bin`` are programs."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for path, data in files.items():
            entry = tarfile.TarInfo(path.lstrip("/"))
            entry.size, entry.mode = len(data), 0o755 if "bin" in path.split("/") else 0o644
            archive.addfile(entry, io.BytesIO(data))
    return packed.getvalue()


def image() -> bytes:
    """Pack busybox as ``docker save`` would. The image serves as sandbox too, so it sleeps by default."""
    layer = tar({"bin/busybox": initramfs.BUSYBOX.read_bytes()})
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Entrypoint": ["/bin/busybox", "sleep", "inf"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    texts = {"config.json": config, "manifest.json": manifest}
    return tar({"layer.tar": layer, **{name: json.dumps(value).encode() for name, value in texts.items()}})


def files(plane: ControlPlane, number: int) -> dict[str, bytes]:
    """List the files of node ``number``, by their paths."""
    texts = {
        "/etc/cni/net.d/10-none.conflist": json.dumps(_CNI),
        "/etc/containerd/config.toml": _CONTAINERD,
        "/etc/iscsi/initiatorname.iscsi": f"InitiatorName={fabric.name(fabric.ISCSI, f'node{number}')}\n",
        "/etc/kubernetes/kubelet.conf": _KUBECONFIG.format(base64.b64encode(plane.ca.read_bytes()).decode()),
        "/etc/machine-id": f"{number:032x}\n",
        "/etc/multipath.conf": "defaults {\n find_multipaths yes\n}\n",  # a map for each LUN with several paths
        "/etc/udev/rules.d/55-scsi-sg3_id.rules": "",  # these start nine programs for each event of a path
        "/usr/lib/systemd/system/kubelet.service": _UNIT.format(fabric.node_address(number)),
        "/var/lib/kubelet/config.yaml": _SETTINGS,
    }
    return {
        **{path: text.encode() for path, text in texts.items()},
        "/etc/kubernetes/pki/ca.crt": plane.ca.read_bytes(),
        IDENTITY: plane.kubelet_identity(f"node-{number}").read_bytes(),
        "/root/image.tar": image(),
        "/usr/bin/kubelet": (plane.programs / "kubelet").read_bytes(),
    }
