# SPDX-License-Identifier: GPL-2.0-or-later
"""A node of Kubernetes below a directory, for ``enforcer setup --kubernetes``."""

from __future__ import annotations

import base64
import io
from pathlib import Path

from enforcer import settings
from enforcer.cli import kubernetes
from enforcer.cli.arguments import parser
from enforcer.cli.output import Output

# As a kubelet writes it after it has joined with kubeadm's token.
KUBEADM = """\
apiVersion: v1
clusters:
- cluster:
    certificate-authority-data: {ca}
    server: {server}
  name: default-cluster
contexts:
- context:
    cluster: default-cluster
    namespace: default
    user: default-auth
  name: default-context
current-context: default-context
kind: Config
preferences: {{}}
users:
- name: default-auth
  user:
    client-certificate: {pem}
    client-key: {pem}
"""


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


class JoinedNode:
    """``identity`` is a certificate with its key. ``more`` goes to ``kubernetes.Node``."""

    def __init__(self, root: Path, server: str, ca: bytes, identity: bytes, **more: object) -> None:
        self.root, self.identity, self.more = root, identity, {"runner": None, **more}
        self.rules, self.socket = root / "etc/enforcer/policy.d", root / "no-daemon"
        self.settings = self.put(
            "etc/enforcer/enforcer.toml", f'# mine\n[paths]\npolicy_dirs = ["{root}/shipped", "{self.rules}"]\n'
        )
        self.put("shipped/90-default.toml", '[defaults]\nimplicit = "permit"\n')
        self.put("proc/self/mountinfo", "")
        dated = self.put("var/lib/kubelet/pki/kubelet-client-2026-01-01-00-00-00.pem", identity.decode())
        self.pem = dated.with_name("kubelet-client-current.pem")
        self.pem.symlink_to(dated)
        text = KUBEADM.format(ca=encoded(ca), server=server, pem=self.pem)
        self.kubeconfig = self.put("etc/kubernetes/kubelet.conf", text)

    def put(self, path: str, text: str) -> Path:
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o600)
        return file

    def change(self, old: str, new: str) -> None:
        """Edit the kubeconfig."""
        assert old in self.kubeconfig.read_text()
        self.kubeconfig.write_text(self.kubeconfig.read_text().replace(old, new))

    def embed_identity(self) -> None:
        for key in ("client-certificate", "client-key"):
            self.change(f"{key}: {self.pem}", f"{key}-data: {encoded(self.identity)}")

    def set_up(self, *words: object) -> str:
        """Run the command, and return its output."""
        options = parser().parse_args(["--socket", str(self.socket), "setup", "--kubernetes", *map(str, words)])
        kubernetes.run(options, Output(said := io.StringIO()), kubernetes.Node(self.root, **self.more))
        return said.getvalue()

    def chosen(self) -> settings.Settings:
        return settings.load(self.settings)

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.root.glob("etc/**/*") if path.is_file()}
