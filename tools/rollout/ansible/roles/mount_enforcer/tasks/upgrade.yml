# SPDX-License-Identifier: GPL-2.0-or-later
---
# service_facts would ask for every unit of the node.
- name: Ask whether the daemon is meant to run # noqa: command-instead-of-module
  ansible.builtin.command:
    argv: [systemctl, show, --value, --property=UnitFileState, --property=ActiveState, enforcerd]
  register: _mount_enforcer_unit
  check_mode: false
  changed_when: false

# Otherwise a second run would go on behind the node at which the first one has stopped.
- name: Check the nodes that have the new version
  ansible.builtin.include_tasks: healthy.yml
  when: _mount_enforcer_installed | length > 0 and not _mount_enforcer_is_older and _mount_enforcer_must_run

# Ansible runs two includes with different items one after the other. throttle would do that only for a single task.
- name: Upgrade one node at a time
  ansible.builtin.include_tasks: upgrade_node.yml
  loop: ["{{ inventory_hostname }}"]
  loop_control:
    loop_var: _mount_enforcer_turn
  when: _mount_enforcer_is_older
