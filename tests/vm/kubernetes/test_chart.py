# SPDX-License-Identifier: GPL-2.0-or-later
"""The life of a release of the Helm chart, on two nodes that lack the package. Each case goes on from the last one.

At first, /usr is read-only and Python does not start. On the second node, /opt is a link, as on CoreOS.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from lab_pods import ONE, REFUSED, TWO, conflicts, leases, start_writer, verdicts, wait_refused

from enforcer import __version__
from enforcer.chart import places
from enforcer.install import layout
from enforcer.stores.kubernetes.nodes.node_label import LABEL
from tools.lab import pace
from tools.lab.kubernetes import chart, programs
from tools.lab.kubernetes import site as sites
from tools.lab.kubernetes.site import Site
from tools.lab.kubernetes.workloads import CORE, DEFAULT

RULE = "/etc/enforcer/policy.d/70-kubernetes.toml"
ENFORCING = layout.KUBERNETES_POLICY.read_text()
PATIENT = {"keeper": {"progress_timeout": "30s"}}
LIKE_AN_APPLIANCE = """
mount --rbind /usr /usr && mount -o remount,bind,ro /usr && mount --bind /dev/null "$(realpath /usr/bin/python3)" &&
! touch /usr/probe && ! python3 -V
"""
ALL_FILES = "find /etc /opt/ /usr /var/opt -xdev | sort -u"


class Release:
    """The release on a site, and the volume that a pod writes to throughout."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.helm = chart.Helm(site.lab.workdir, site.plane.kubeconfig)
        self.claim = site.claim("data", "ReadWriteMany")
        site.sh(TWO, "rm -r /opt && ln -s var/opt /opt")
        site.on_both(lambda node: site.sh(node, f"{LIKE_AN_APPLIANCE.strip()} && {ALL_FILES} > /root/files"))

    def apply(self, **values: object) -> None:
        """A probe costs an emulated CPU seconds."""
        self.helm.apply(probeSeconds=45, **values)

    def pods(self) -> dict[str, dict[str, Any]]:
        found = self.site.plane.call("GET", f"{CORE}/namespaces/{chart.NAMESPACE}/pods")[1]["items"]
        return {pod["spec"].get("nodeName", ""): pod for pod in found}

    def ready(self) -> list[str]:
        def is_ready(pod: dict[str, Any]) -> bool:
            return any(each["ready"] for each in pod["status"].get("containerStatuses", ()))

        return sorted(node for node, pod in self.pods().items() if is_ready(pod))

    def events(self, reason: str = "") -> dict[str, str]:
        chosen = "source=mount-enforcer,involvedObject.kind=Node" + (f",reason={reason}" if reason else "")
        found = self.site.plane.call("GET", f"{DEFAULT}/events?fieldSelector={chosen}")[1]["items"]
        return {
            each["involvedObject"]["name"]: each["message"] for each in sorted(found, key=lambda e: e["lastTimestamp"])
        }

    def wait(self, true: Any, what: str) -> Any:
        return pace.until(900, true, lambda: f"{what}: {self.events()}", every_s=2)

    def wait_rolled_out(self) -> None:
        """On a busy machine, a start may take longer than setup waits. The pod then tries again."""

        def is_done() -> bool:
            told = self.site.plane.kubectl(
                "-n", chart.NAMESPACE, "rollout", "status", "--watch=false", f"ds/{chart.NAME}"
            )
            return "successfully rolled out" in told and self.ready() == [ONE, TWO]

        self.wait(is_done, "the rollout does not end")

    def delete_pods(self, *nodes: str) -> None:
        """The new pods start at once, so this saves the time of a rollout too."""
        names = [pod["metadata"]["name"] for node, pod in self.pods().items() if node in nodes]
        self.site.plane.kubectl("-n", chart.NAMESPACE, "delete", "--ignore-not-found", "--wait=false", "pod", *names)

    def check_carried(self, node: str, version: str) -> None:
        """The daemons have all their code from one tree, and nothing from the pod."""
        for pid in self.daemons(node):
            told = self.site.sh(node, f"cat /proc/{pid}/cgroup; grep -o '/.*' /proc/{pid}/maps | sort -u")
            cgroup, *mapped = told.splitlines()
            code = [path for path in mapped if ".so" in path or "python" in path]
            assert cgroup.startswith("0::/system.slice/enforcer")
            assert any("libbpf" in path for path in code) or "keeper" in cgroup
            assert [path for path in code if f"{places.HOME}/{version}-" not in path] == []
            spaces = self.site.sh(node, f"readlink /proc/{pid}/ns/* /proc/1/ns/*").split()
            assert spaces[: len(spaces) // 2] == spaces[len(spaces) // 2 :]

    def labelled(self) -> list[str]:
        return self.site.plane.kubectl("get", "nodes", "-l", LABEL, "-o", "jsonpath={.items[*].metadata.name}").split()

    def daemons(self, node: str) -> list[str]:
        return self.site.sh(node, "systemctl show --value -p MainPID enforcerd enforcer-keeper").split()

    def check_writer(self, installed: tuple[str, ...] = (ONE, TWO)) -> None:
        """The writer ends at its first error, and its kubelet would start it again."""
        self.site.wait_writing(ONE, self.claim)
        (container,) = self.site.plane.call("GET", f"{DEFAULT}/pods/writer")[1]["status"]["containerStatuses"]
        assert (container["restartCount"], list(container["state"])) == (0, ["running"])
        assert self.site.writers(self.claim) == [ONE]
        assert not verdicts(self.site, ONE, self.claim, "refuse")
        assert len(leases(self.site)) == 1
        assert not conflicts(self.site, *installed)


@pytest.fixture(scope="module")
def release(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Release]:
    try:
        programs.helm()
    except programs.NoKubernetes as error:
        pytest.skip(str(error))
    with sites.site(request.config.getoption("--kernel"), chart.images(tmp_path_factory.mktemp("images"))) as site:
        yield Release(site)


def test_a_node_that_cannot_enforce_says_why_and_its_pod_is_ready(release: Release) -> None:
    site = release.site
    site.sh(TWO, "mv /dev/fuse /dev/no-fuse")
    start_writer(site, "writer", ONE, release.claim)
    release.apply(audit=True, settings=PATIENT)
    release.wait_rolled_out()
    assert release.events("CannotEnforce") == {TWO: "this node cannot enforce: /dev/fuse is not there (modprobe fuse)"}
    assert "CannotEnforce" in site.plane.kubectl("describe", "node", TWO)
    assert site.sh(TWO, f"{ALL_FILES} | diff /root/files -") == ""


def test_with_audit_a_node_starts_a_trial_under_a_writing_pod(release: Release) -> None:
    site = release.site
    assert list(release.events("Installed")) == [ONE]
    assert release.labelled() == []
    assert 'mode  = "audit"' in site.nodes[ONE].get(RULE).decode()
    assert __version__ in site.sh(ONE, "sh -lc 'enforcer version'")
    release.check_carried(ONE, __version__)
    release.check_writer(installed=(ONE,))


def test_a_deleted_pod_restarts_no_daemon_and_the_charts_policy_refuses_the_second_writer(release: Release) -> None:
    site = release.site
    before = release.daemons(ONE)
    site.sh(TWO, "test -e /dev/fuse || mv /dev/no-fuse /dev/fuse")
    release.apply(policy=ENFORCING, settings=PATIENT)
    release.delete_pods(ONE, TWO)
    release.wait_rolled_out()
    release.wait(lambda: release.labelled() == [ONE, TWO], "the nodes get no label")
    assert release.daemons(ONE) == before
    site.pods.create("second", TWO, release.claim)
    assert wait_refused(site, TWO, release.claim)["holder"]["node"] == ONE
    assert ONE in site.pods.wait_event("second", REFUSED)["message"]
    release.check_writer()


def test_a_broken_policy_stops_the_rollout_at_the_first_node_which_keeps_its_policy(release: Release) -> None:
    site = release.site
    release.apply(policy=ENFORCING.replace('"enforce"', '"enforse"'))

    def complaining() -> list[str]:
        return [node for node, said in release.events("InstallationFailed").items() if said.startswith("policy:9: ")]

    (node,) = release.wait(complaining, "no node complains")
    assert release.ready() == sorted({ONE, TWO} - {node})
    assert site.nodes[node].get(RULE).decode() == ENFORCING
    assert release.labelled() == [ONE, TWO]


def test_an_upgrade_with_default_values_keeps_the_policy_and_costs_the_writer_nothing(release: Release) -> None:
    site = release.site
    release.apply(image={"tag": chart.NEXT_VERSION})
    release.delete_pods(ONE, TWO)
    release.wait_rolled_out()
    for node in site.nodes:
        release.check_carried(node, chart.NEXT_VERSION)
        assert len(site.sh(node, f"ls -d {places.HOME}/[0-9]*").split()) == 1
        assert site.nodes[node].get(RULE).decode() == ENFORCING
    assert release.labelled() == [ONE, TWO]
    release.check_writer()


def test_without_the_release_a_rebooted_node_has_its_gate_before_its_kubelet(release: Release) -> None:
    site = release.site
    release.helm.run("uninstall", chart.NAME)
    release.wait(lambda: not release.pods(), "the pods stay")
    site.nodes[TWO].reboot(600)
    refused = len(verdicts(site, TWO, release.claim, "refuse"))
    gate = site.sh(TWO, "systemctl show --value -p ActiveEnterTimestampMonotonic enforcerd")
    kubelet = site.sh(TWO, "systemctl show --value -p InactiveExitTimestampMonotonic kubelet")
    assert 0 < int(gate) < int(kubelet)
    assert "enforcerd.service" in site.sh(TWO, "systemctl show -p After kubelet")
    site.wait_granting(TWO)
    release.wait(lambda: len(verdicts(site, TWO, release.claim, "refuse")) > refused, "the second pod is not refused")
    assert release.labelled() == [ONE, TWO]
    release.check_writer()


def test_removal_is_refused_under_a_lease_and_then_leaves_only_the_documented_files(release: Release) -> None:
    site = release.site
    site.pods.delete("second")
    before = release.daemons(ONE)
    release.apply(image={"tag": chart.NEXT_VERSION}, remove=True)
    release.wait_rolled_out()
    assert list(release.events("Removed")) == [TWO]
    assert "this node holds leases" in release.events("RemovalRefused")[ONE]
    assert (release.labelled(), release.daemons(ONE)) == ([ONE], before)
    site.wait_writing(ONE, release.claim)

    site.pods.delete("writer")
    release.wait(lambda: ONE in release.events("Removed"), "the first node keeps it")
    assert release.labelled() == []
    for node in site.nodes:
        changed = site.sh(node, f"{ALL_FILES} | diff /root/files - | grep '^[<>]'").splitlines()
        settings = ("/.enforcer.toml.last", "/enforcer.toml")
        documented = ("", *settings, "/kubernetes-ca.pem", "/policy.d", "/policy.d/70-kubernetes.toml")
        empty = ["> /etc/systemd/system-generators", "> /etc/sysusers.d"]
        ours = [line for line in changed if "/containerd" not in line and "/multipath/" not in line]
        assert ours == [*(f"> /etc/enforcer{path}" for path in documented), *empty]
        others = site.sh(
            node, "ls -d /var/lib/*enforcer* /var/log/*enforcer* /run/*enforcer* /sys/fs/bpf/*enforcer* 2>&-; :"
        )
        assert others.split() == ["/run/enforcer", "/var/lib/enforcer", "/var/log/enforcer"]
        assert site.sh(node, "find /run/enforcer /var/lib/enforcer -maxdepth 1 -name kubernetes-mark.json") == ""
        assert site.sh(node, "systemctl list-units --all --plain --no-legend 'enforcer*'") == ""
        assert site.sh(node, "systemctl is-active kubelet") == "active"
    assert site.writers(release.claim) == [ONE]
    assert site.damage(release.claim) == ""
