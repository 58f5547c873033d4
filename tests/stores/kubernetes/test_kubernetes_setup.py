# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer setup --kubernetes`` and ``enforcer doctor`` with a real API server, and a kubeconfig of kubectl's own."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
import trustme
from lab_kubelet import JoinedNode, encoded

from enforcer.cli.doctor import node_checks
from enforcer.frontend.control_client import ControlClient
from enforcer.util.errors import EnforcerError
from tools.lab import pace
from tools.lab.kubernetes.control_plane import GROUP, ControlPlane
from tools.lab.servers.ports import free_ports


@pytest.fixture
def node(control_plane: ControlPlane, tmp_path: Path) -> JoinedNode:
    control_plane.start()  # another test may have killed it
    identity = control_plane.kubelet_identity("setup-1").read_bytes()
    return JoinedNode(tmp_path, control_plane.url, control_plane.ca.read_bytes(), identity)


def refusal(node: JoinedNode) -> str:
    before = node.files()
    with pytest.raises(EnforcerError) as caught:
        node.set_up()
    assert caught.value.hint and node.files() == before
    return f"{caught.value} / {caught.value.hint}"


@pytest.mark.parametrize("embed", ["false", "true"])
def test_doctor_reaches_the_store_with_what_setup_has_made_of_kubectls_file(
    control_plane: ControlPlane, node: JoinedNode, embed: str
) -> None:
    node.kubeconfig.unlink()
    for words in (
        f"set-cluster c --server={control_plane.url} --certificate-authority={control_plane.ca} --embed-certs={embed}",
        f"set-credentials u --client-certificate={node.pem} --client-key={node.pem} --embed-certs={embed}",
        "set-context x --cluster=c --user=u",
        "use-context x",
    ):
        command = [control_plane.programs / "kubectl", f"--kubeconfig={node.kubeconfig}", "config", *words.split()]
        subprocess.run(command, check=True, capture_output=True)
    node.set_up()
    found = {each.name: each for each in node_checks.check(node.settings, ControlClient(node.socket))}
    assert [found[name] for name in ("certificates", "lease store", "node name") if not found[name].ok] == []


def test_nothing_is_written_for_a_server_that_is_away(control_plane: ControlPlane, node: JoinedNode) -> None:
    node.change(control_plane.url, away := f"https://127.0.0.1:{free_ports(1)[0]}")
    assert away.removeprefix("https://") in refusal(node)


def test_nothing_is_written_for_a_server_of_another_authority(control_plane: ControlPlane, node: JoinedNode) -> None:
    node.change(encoded(control_plane.ca.read_bytes()), encoded(trustme.CA().cert_pem.bytes()))
    assert "not signed" in refusal(node)


def test_nothing_is_written_without_the_manifests_role(control_plane: ControlPlane, node: JoinedNode) -> None:
    control_plane.kubectl("delete", "clusterrolebinding", "mount-enforcer")
    try:
        leases = f"/apis/{GROUP}/v1/diskleases"
        pace.until(30, lambda: control_plane.call("GET", leases, identity=node.pem)[0] == 403, "the role stays")
        assert "apply the manifest" in refusal(node)
    finally:
        control_plane.apply_manifest()
