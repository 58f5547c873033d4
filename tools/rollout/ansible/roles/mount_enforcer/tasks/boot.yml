# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Let the lines of fstab wait for the disks of the new policy
  ansible.builtin.include_tasks: fstab.yml
  vars:
    _mount_enforcer_dirs: "{{ _mount_enforcer_staged_policy }}"
  when: _mount_enforcer_given.fstab

- name: Ask what the new policy would refuse at boot
  ansible.builtin.command:
    argv: "{{ [_mount_enforcer_program, 'policy', 'check', '--json'] + _mount_enforcer_staged_policy }}"
  register: _mount_enforcer_boot
  check_mode: false
  changed_when: false

- name: Require that the node still boots
  ansible.builtin.debug:
    msg: "{{ item.severity }}: {{ item.message }}; {{ item.remedy }}"
  # Older packages lack the key.
  loop: "{{ (_mount_enforcer_boot.stdout | from_json).boot | default([]) | rejectattr('accepted') | list }}"
  loop_control:
    label: "{{ item.code }}"
  failed_when: item.code == 'boot-fails' and not (ansible_check_mode and _mount_enforcer_given.fstab)
