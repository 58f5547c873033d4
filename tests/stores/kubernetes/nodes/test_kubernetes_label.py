# SPDX-License-Identifier: GPL-2.0-or-later
"""A Node has the label while its gate is in force. No way out waits for an API server that is away."""

from __future__ import annotations

import asyncio
import shlex
import subprocess
import sys
from dataclasses import replace

import pytest
from lab_asking import play
from lab_cluster import until

from enforcer import settings
from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.kubernetes import labelling
from enforcer.daemon.kubernetes.labelling import NodeLabeller
from enforcer.daemon.kubernetes.own_boot import OwnBoot
from enforcer.daemon.offline.label import unlabel
from enforcer.install import layout, package
from enforcer.install import unlabel as at_boot
from enforcer.policy import parse
from enforcer.policy.rules import Policy, as_audit_only
from enforcer.stores.kubernetes import renewal_mark
from enforcer.stores.kubernetes.nodes import node_label
from enforcer.stores.kubernetes.nodes.node_label import LABEL
from enforcer.util.errors import StoreUnavailable

NODE = "/api/v1/nodes/node-1"
SHIPPED = parse.load([layout.KUBERNETES_POLICY])
RENAMED = Policy((replace(SHIPPED.rules[0], id="ours"),))


def own_boot(node):
    return OwnBoot(node.store.api, node.holder, lambda: node.session.facts is not None)


def labelled(c):
    return c.plane.kubectl("get", "nodes", "-l", f"{LABEL}=true", "-o", "name").split() == ["node/node-1"]


def labels(c):
    return c.admin("GET", NODE)["metadata"].get("labels", {})


def register(c, **more):
    c.admin("POST", "/api/v1/nodes", {"metadata": {"name": "node-1", "labels": {"zone": "a", **more}}})
    c.register("node-1", "boot-of-node-1")  # a daemon labels only the Node that reports its boot


def test_the_label_follows_the_mode_of_the_policy(kubernetes):
    async def scenario(c):
        register(c)
        node = await c.boot("node-1")
        policy = CurrentPolicy(SHIPPED)
        keeps = NodeLabeller(node.store.api, "node-1", policy, pinned=True, boot=own_boot(node))
        beside_another = Policy((*as_audit_only(SHIPPED).rules, *RENAMED.rules))
        for enforcing in (SHIPPED, RENAMED, Policy()):
            for policy.now in (enforcing, as_audit_only(enforcing), enforcing, beside_another):
                await keeps.run_once()
                assert labels(c) == {"zone": "a"} | ({LABEL: "true"} if policy.now is enforcing else {})
        wire = c.wire(node)
        await keeps.run_once()
        assert wire.requests == []

    play(kubernetes, scenario)


def test_the_label_comes_after_an_outage_and_to_a_node_that_registers_late_or_again(kubernetes, monkeypatch):
    async def away(*_):
        raise StoreUnavailable("no answer")

    async def scenario(c):
        node = await c.boot("node-1")
        keeps = NodeLabeller(node.store.api, "node-1", CurrentPolicy(SHIPPED), pinned=True, boot=own_boot(node))
        for c.wire(node).fate in (away, None):
            await keeps.run_once()
        register(c)
        monkeypatch.setattr(labelling, "_CHECK_S", 0)
        await keeps.run_once()
        assert labelled(c)
        c.admin("DELETE", NODE)
        register(c)
        await keeps.run_once()
        assert labelled(c)

    play(kubernetes, scenario)


@pytest.mark.parametrize("pinned", [True, False])
def test_the_label_outlasts_the_daemon_only_with_the_gate(kubernetes, pinned):
    async def scenario(c):
        register(c)
        node = await c.boot("node-1")
        running = asyncio.create_task(
            NodeLabeller(node.store.api, "node-1", CurrentPolicy(SHIPPED), pinned=pinned, boot=own_boot(node)).run()
        )
        await until(lambda: asyncio.sleep(0, LABEL in labels(c)))
        running.cancel()
        await asyncio.wait([running])
        assert (LABEL in labels(c)) == pinned

    play(kubernetes, scenario)


@pytest.fixture
def file(kubernetes, tmp_path, monkeypatch):
    """The settings of a node whose Node has the label."""
    register(kubernetes, **{LABEL: "true"})
    store = kubernetes.access_of("node-1")
    made = tmp_path / "enforcer.toml"
    made.write_text(
        f'[node]\nname = "node-1"\n[store]\nkind = "kubernetes"\nendpoints = ["{kubernetes.plane.url}"]\n'
        f'ca = "{store.ca}"\ncert = "{store.cert}"\nkey = "{store.key}"\n'
        f'[paths]\nrun_dir = "{tmp_path}/run"\nstate_dir = "{tmp_path}"\nbpffs = "{tmp_path}/pins"\n'
    )
    monkeypatch.setattr(settings, "DEFAULT_PATH", str(made))
    monkeypatch.setattr(node_label, "TIMEOUT_S", 60.0)
    return made


def test_detach_takes_it_off(kubernetes, file):
    patient = (
        "from enforcer.stores.kubernetes.connection import api; "
        "from enforcer.stores.kubernetes.nodes import node_label; api.CALL_S = node_label.TIMEOUT_S = 60"
    )
    program = (
        f"import os, sys; os.geteuid = lambda: 0; {patient}; from enforcer.daemon import main; sys.exit(main.main())"
    )
    command = [sys.executable, "-c", program, "--config", file, "--detach"]
    assert subprocess.check_output(command, text=True, timeout=120) == "enforcerd: no gate was in force\n"
    assert labels(kubernetes) == {"zone": "a"}


@pytest.mark.parametrize("server", ["answers", "hangs"])
def test_the_removal_of_the_package_takes_it_off_or_names_the_command(kubernetes, file, monkeypatch, capsys, server):
    """Nothing of this machine is touched: there is no systemctl, and the files lie in the test's directory."""
    monkeypatch.setenv("PATH", str(file.parent))
    monkeypatch.setattr(package, "has_systemd", lambda: False)
    monkeypatch.setattr(package, "_ENABLED", file.parent)
    for name in ("EARLY", "ON_ZFS"):
        monkeypatch.setattr(layout, name, str(file.parent / "none" / name))
    if server == "hangs":
        monkeypatch.setattr(node_label, "TIMEOUT_S", 0.2)
        kubernetes.plane.pause()
    try:
        package.remove()
    finally:
        kubernetes.plane.resume()
    command = capsys.readouterr().err.partition("run: kubectl ")[2].partition("\n")[0]
    assert bool(command) == (LABEL in labels(kubernetes)) == (server == "hangs")
    if command:
        kubernetes.plane.kubectl(*shlex.split(command))
    assert labels(kubernetes) == {"zone": "a"}


@pytest.mark.parametrize("gate", ["stays away", "comes up"])
def test_after_a_boot_without_a_gate_it_goes_once_the_server_answers(kubernetes, file, monkeypatch, gate):
    def later(_seconds):
        coming.rename(key)
        if gate == "comes up":
            monkeypatch.setattr(at_boot, "_is_in_force", lambda _pins: True)

    chosen = settings.load(file)
    key = kubernetes.plane.kubelet_identity("node-1")
    coming = key.rename(key.with_suffix(".new"))  # the kubelet has not got its certificate yet
    monkeypatch.setattr(at_boot, "sleep", later)
    at_boot.unlabel_with_retries(chosen)
    assert (LABEL in labels(kubernetes)) == (gate == "comes up")


def test_settings_that_cannot_be_read_leave_the_command(tmp_path):
    defaults = settings.Settings(paths=settings.PathSettings(state_dir=str(tmp_path)))
    assert unlabel(defaults) == ""
    (tmp_path / renewal_mark.FILE).touch()
    assert unlabel(defaults).endswith(f" {LABEL}-")
    at_boot.unlabel_with_retries(replace(defaults, paths=replace(defaults.paths, bpffs=str(tmp_path))))


def test_a_node_that_has_left_its_cluster_tries_ever_less_often(tmp_path, monkeypatch):
    """Each try may run an exec plug-in."""
    pauses = []
    monkeypatch.setattr(at_boot, "sleep", pauses.append)
    monkeypatch.setattr(at_boot, "unlabel", lambda _chosen: "no answer" * (len(pauses) < 100))
    store = settings.StoreSettings(settings.StoreKind.KUBERNETES, endpoints=("https://api.invalid",))
    at_boot.unlabel_with_retries(settings.Settings(store=store, paths=settings.PathSettings(bpffs=str(tmp_path))))
    assert max(pauses[:10]) < 15 and pauses[-1] == 60


def test_retire_names_the_command_because_a_node_may_not_label_another(kubernetes):
    async def scenario(c):
        register(c, **{LABEL: "true"})
        one, two, three = [await c.boot(f"node-{n}") for n in (1, 2, 3)]
        await one.crash()
        await three.crash()
        assert (await two.store.retire("node-1")).endswith(f"run: kubectl label node node-1 {LABEL}-")
        assert not await two.store.retire("node-3")

    play(kubernetes, scenario)
