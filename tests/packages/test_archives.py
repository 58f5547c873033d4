# SPDX-License-Identifier: GPL-2.0-or-later
"""The archives of the chart and of the collection work outside the checkout."""

import subprocess
import sys
import tarfile

from tools.lab.kubernetes.chart import CHART, Helm
from tools.lab.machines.images import CHECKOUT
from tools.lab.systems import ansible
from tools.packaging import rollout, tree


def test_no_file_of_the_role_or_the_chart_is_left_out():
    tracked = subprocess.check_output(["git", "ls-files"], cwd=CHECKOUT / "tools/rollout", text=True).split()
    assert {f"{part}/{name}" for part in ("ansible", "chart") for name in tree.rollout_files(part)} == {*tracked}


def test_helm_renders_the_archive_as_it_does_the_folder(tmp_path):
    helm, archive = Helm(tmp_path), str(rollout.chart(tmp_path, tmp_path))
    packed, plain = (helm.run("template", "--kube-version=1.30.0", each) for each in (archive, str(CHART)))
    assert packed == plain and "DaemonSet" in packed


def test_the_collection_installs_and_its_role_passes_the_syntax_check(tmp_path):
    (tmp_path / "play.yml").write_text("- {hosts: all, roles: [mount_enforcer.cluster.mount_enforcer]}")
    for command in (
        f"ansible-galaxy collection install --offline {rollout.collection(tmp_path, tmp_path)}",
        "ansible-galaxy collection verify --offline mount_enforcer.cluster",
        "ansible-playbook --syntax-check play.yml mount_enforcer.cluster.site",
    ):
        done = ansible.run(tmp_path, *command.split())
        assert done.returncode == 0, done.stdout


def test_the_times_are_those_of_the_commit_unless_one_is_given(tmp_path, monkeypatch):
    def times():
        command = [sys.executable, "-m", "tools.packaging", "chart", tmp_path]
        with tarfile.open(subprocess.check_output(command, cwd=CHECKOUT, text=True).strip()) as archive:
            return {each.mtime for each in archive}

    monkeypatch.delenv("SOURCE_DATE_EPOCH", raising=False)
    assert times() == {int(subprocess.check_output(["git", "log", "-1", "--format=%ct"], cwd=CHECKOUT))}
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "1000000000")
    assert times() == {1000000000}
