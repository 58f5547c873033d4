# SPDX-License-Identifier: GPL-2.0-or-later
"""One kube-apiserver with its etcd on loopback. It authorises nodes as kubeadm's does. No controller runs."""

from __future__ import annotations

import base64
import copy
import http.client
import json
import os
import secrets
import signal
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import trustme

from enforcer.linux.files import atomic_file
from tools.lab import pace, process
from tools.lab.kubernetes import programs
from tools.lab.machines.images import CHECKOUT
from tools.lab.servers.etcd import EtcdServer
from tools.lab.servers.ports import free_ports

MANIFEST = CHECKOUT / "tools/shipped/kubernetes/mount-enforcer.yaml"
GROUP = "mount-enforcer.internal"
# The server reads its tokens at its start. As on EKS, the last node's name is not that of its host.
_TOKEN_USERS = {
    "admin": "system:masters",
    **{f"system:node:{node}": "system:nodes" for node in ("node-1", "node-2", "ip-192-0-2-1.ec2.internal")},
}


class ControlPlane:
    """Raises NoKubernetes without the programs. ``addresses``: further names in the server's certificate."""

    def __init__(self, workdir: Path, addresses: Sequence[str] = (), authority: trustme.CA | None = None) -> None:
        self.programs, self.workdir = programs.directory(), workdir
        workdir.mkdir(parents=True, exist_ok=True)
        self.etcd = EtcdServer(workdir, election_ms=500)
        (self.port,) = free_ports(1)
        self.url, self.ca, self.kubeconfig = (
            f"https://127.0.0.1:{self.port}",
            workdir / "ca.pem",
            workdir / "admin.json",
        )
        self.process: subprocess.Popen[bytes] | None = None
        self._etcd_url, self._log = "", workdir / "apiserver.log"
        self.options: tuple[str, ...] = ()  # more arguments, from the next start on
        self.authority = authority or trustme.CA()
        self.authority.cert_pem.write_to_path(self.ca)
        self.authority.private_key_pem.write_to_path(workdir / "accounts.key")
        served = self.authority.issue_cert("127.0.0.1", *addresses)
        served.private_key_and_cert_chain_pem.write_to_path(workdir / "server.pem")
        self.tokens = {user: secrets.token_hex() for user in _TOKEN_USERS}  # bearer tokens, by user
        lines = (f"{self.tokens[user]},{user},{user},{group}\n" for user, group in _TOKEN_USERS.items())
        atomic_file.write(workdir / "tokens.csv", "".join(lines), mode=0o600)
        self.admin = self.identity("admin", "system:masters")
        self._tls = ssl.create_default_context(cafile=self.ca)
        self._tls.load_cert_chain(self.admin)
        user = {"client-certificate": str(self.admin), "client-key": str(self.admin)}
        config = {
            "current-context": "lab",
            "clusters": [{"name": "lab", "cluster": {"server": self.url, "certificate-authority": str(self.ca)}}],
            "users": [{"name": "lab", "user": user}],
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
        }
        self.kubeconfig.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))

    def another_server(self, etcd_url: str) -> ControlPlane:
        """Make one more API server of this cluster, which reaches etcd by that address. It does not run yet."""
        other = copy.copy(self)
        (other.port,) = free_ports(1)
        other.url = f"https://127.0.0.1:{other.port}"
        other.process = None
        other._etcd_url, other._log = etcd_url, self.workdir / f"apiserver-{other.port}.log"
        return other

    def identity(self, user: str, group: str, **more: Any) -> Path:
        """Issue a certificate, in one file with its key. It replaces the user's last one, as a kubelet's does."""
        path = self.workdir / f"{user.replace(':', '-')}.pem"
        leaf = self.authority.issue_cert("client.invalid", common_name=user, organization_name=group, **more)
        atomic_file.write(path, leaf.cert_chain_pems[0].bytes() + leaf.private_key_pem.bytes(), mode=0o600)
        return path

    def kubelet_identity(self, node: str, **more: Any) -> Path:
        """Issue the certificate of a node's kubelet."""
        return self.identity(f"system:node:{node}", "system:nodes", **more)

    def start(self) -> None:
        """Start what does not run, and wait until it is ready. Raises TooLate."""
        self.etcd.start()
        if self.process is None or self.process.poll() is not None:
            self.process = process.start(self._command(), self._log)
        limit = pace.Limit(120)
        while not self._ready():
            if limit.over() or self.process.poll() is not None:
                raise pace.TooLate(f"kube-apiserver is not ready: {process.tail(self._log)}")
            time.sleep(0.2)

    def _command(self) -> list[str]:
        served, accounts = self.workdir / "server.pem", self.workdir / "accounts.key"
        return [
            str(self.programs / "kube-apiserver"),
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={self.port}"),
            *("--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/24", "--profiling=false"),
            *(f"--tls-cert-file={served}", f"--tls-private-key-file={served}", f"--client-ca-file={self.ca}"),
            *("--authorization-mode=Node,RBAC", "--enable-admission-plugins=NodeRestriction", "--allow-privileged"),
            "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition",  # these need their controllers
            *(f"--service-account-issuer={self.url}", f"--service-account-key-file={accounts}"),
            *(f"--service-account-signing-key-file={accounts}", f"--etcd-servers={self._etcd_url or self.etcd.url}"),
            f"--token-auth-file={self.workdir / 'tokens.csv'}",
            *self.options,
        ]

    def _ready(self) -> bool:
        try:
            return self.call("GET", "/readyz")[0] == 200
        except (OSError, http.client.HTTPException):
            return False

    def kill(self) -> None:
        """Kill the API server alone."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def pause(self) -> None:
        """Freeze the API server: connections stay, and nothing answers."""
        if self.process is not None:
            self.process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WNOWAIT)

    def resume(self) -> None:
        if self.process is not None:
            self.process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        """End the API server and etcd."""
        self.kill()
        self.etcd.stop()

    def call(self, method: str, path: str, body: object = None, identity: Path | None = None) -> tuple[int, Any]:
        """Send one request, as the administrator or as ``identity``. A PATCH is a merge patch. Raises OSError."""
        tls = self._tls
        if identity is not None:
            tls = ssl.create_default_context(cafile=self.ca)
            tls.load_cert_chain(identity)
        line = http.client.HTTPSConnection("127.0.0.1", self.port, context=tls, timeout=60)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        try:
            line.request(method, path, None if body is None else json.dumps(body), {"Content-Type": kind})
            answer = line.getresponse()
            raw = answer.read()
            return answer.status, json.loads(raw) if raw.startswith(b"{") else raw.decode()
        finally:
            line.close()

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        """Run kubectl as the administrator, and return its output. Raises RuntimeError with its complaint."""
        options = f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.workdir / 'cache'}"
        command = [str(self.programs / "kubectl"), *options, *arguments]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=120, check=False)
        if done.returncode:
            raise RuntimeError(f"kubectl {' '.join(arguments)}: {done.stderr}")
        return done.stdout

    def apply_manifest(self) -> None:
        """Apply the product's manifest, and wait until its kinds and its policy are in force."""
        self.kubectl("apply", "-f", str(MANIFEST))
        self.wait_for_manifest()

    def wait_for_manifest(self) -> None:
        """Wait until a node may write its own records, and only these. Raises TooLate."""
        node = self.kubelet_identity("probe")

        def status(kind: str, name: str) -> int:
            record = {"apiVersion": f"{GROUP}/v1", "kind": kind, "metadata": {"name": name}, "spec": {}}
            return self.call("POST", f"/apis/{GROUP}/v1/{kind.lower()}s?dryRun=All", record, node)[0]

        def in_force() -> bool:
            own = [status(kind, "probe") for kind in ("DiskLease", "NodeSession", "NodeDisk", "StoreState")]
            return own == [201] * 4 and status("NodeDisk", "another") == 422

        pace.until(60, in_force, "the manifest does not come into force")

    def wipe(self, *prefixes: str) -> None:
        """Delete the store's records and these keys below /registry/ in etcd, where no finalizer counts."""
        for prefix in (GROUP, *prefixes):
            key, end = (base64.b64encode(f"/registry/{prefix}{last}".encode()).decode() for last in "/0")
            body = json.dumps({"key": key, "range_end": end}).encode()
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            opener.open(f"{self.etcd.url}/v3/kv/deleterange", body, timeout=30).close()
