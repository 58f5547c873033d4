# SPDX-License-Identifier: GPL-2.0-or-later
"""The Ansible role with the real ansible-lint. tests/vm/systems/test_ansible.py runs the role."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tools.lab.systems import ansible


@pytest.mark.soak
@pytest.mark.timeout(900)  # with the installation
def test_the_role_and_its_playbook_pass_the_strictest_profile(tmp_path: Path) -> None:
    shutil.copytree(ansible.PROJECT, tmp_path, dirs_exist_ok=True)
    options = ("--offline", "--strict", "--profile=production")
    done = ansible.run(tmp_path, "ansible-lint", *options, "site.yml", "roles/mount_enforcer")
    assert done.returncode == 0, done.stdout
