# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Ask whether the daemon is meant to run
  ansible.builtin.stat:
    path: /etc/systemd/system/sysinit.target.wants/enforcerd.service
    get_checksum: false
    get_mime: false
    get_attributes: false
  register: _mount_enforcer_enabled

# Otherwise a second run would go on behind the node at which the first one has stopped.
- name: Check the nodes that have the new version
  ansible.builtin.include_tasks: healthy.yml
  when: _mount_enforcer_installed | length > 0 and not _mount_enforcer_is_older

# Ansible runs two includes with different items one after the other. throttle would do that only for a single task.
- name: Upgrade one node at a time
  ansible.builtin.include_tasks: upgrade_node.yml
  loop: ["{{ inventory_hostname }}"]
  loop_control:
    loop_var: _mount_enforcer_turn
  when: _mount_enforcer_is_older
