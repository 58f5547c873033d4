# SPDX-License-Identifier: GPL-2.0-or-later
---
# The module systemd would start a stopped unit instead.
- name: Reload the daemons # noqa: command-instead-of-module
  ansible.builtin.command:
    argv: [systemctl, reload, enforcer-keeper, enforcerd]
  changed_when: true
  when: _mount_enforcer_runs
