# SPDX-License-Identifier: GPL-2.0-or-later
"""A node of Kubernetes below a directory, for ``enforcer setup --kubernetes``."""

from __future__ import annotations

import base64
import io
import json
from pathlib import Path

from enforcer import settings
from enforcer.cli.arguments import parser
from enforcer.cli.setup import kubernetes
from enforcer.frontend.output import Output
from enforcer.linux.files import atomic_file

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


V1 = "client.authentication.k8s.io/v1"
_PLUGIN = """\
#!/bin/sh
here=${0%/*}
printf '%s\\0' "$@" > "$here/arguments"
cat /proc/$$/environ > "$here/environment"
echo $$ >> "$here/runs"
. "$here/act"
"""


class Plugin:
    """An exec plug-in in a directory of its own. It notes how it was run."""

    def __init__(self, place: Path, version: str = V1) -> None:
        place.mkdir(parents=True)
        self.place = place
        self.program = place / "get-token"
        self.program.write_text(_PLUGIN)
        self.program.chmod(0o755)
        self.table = {"apiVersion": version, "command": str(self.program)}
        self.file = place / "exec.json"
        self.file.write_text(json.dumps(self.table))
        self.file.chmod(0o600)
        (place / "runs").touch()

    def does(self, script: str) -> None:
        atomic_file.write(self.place / "act", f"{script}\n")

    def prints(self, **status: object) -> None:
        printed = {"kind": "ExecCredential", "apiVersion": self.table["apiVersion"], "spec": {}, "status": status}
        self.does(f"cat <<'EOF'\n{json.dumps(printed)}\nEOF")

    def prints_certificate(self, pem: bytes, **status: object) -> None:
        cert, end, key = pem.decode().partition("-----END CERTIFICATE-----\n")
        self.prints(clientCertificateData=cert + end, clientKeyData=key, **status)

    def hangs(self) -> None:
        self.does("exec sleep 600")

    def runs(self) -> list[int]:
        """The pid of each run."""
        return [*map(int, (self.place / "runs").read_text().split())]

    def arguments(self) -> list[str]:
        return (self.place / "arguments").read_text().split("\0")[:-1]

    def environment(self) -> dict[str, str]:
        return dict(each.split("=", 1) for each in (self.place / "environment").read_text().split("\0")[:-1])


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

    def prove_by(self, user: object) -> None:
        """Replace the certificate in the kubeconfig."""
        self.kubeconfig.write_text(
            f"{self.kubeconfig.read_text().rpartition('  user:')[0]}  user: {json.dumps(user)}\n"
        )

    def set_up(self, *words: object) -> str:
        """Run the command, and return its output."""
        options = parser().parse_args(["--socket", str(self.socket), "setup", "--kubernetes", *map(str, words)])
        kubernetes.run(options, Output(said := io.StringIO()), kubernetes.KubernetesSetupHost(self.root, **self.more))
        return said.getvalue()

    def chosen(self) -> settings.Settings:
        return settings.load(self.settings)

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.root.glob("etc/**/*") if path.is_file()}
