# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Install the new version
  ansible.builtin.import_tasks: package.yml

- name: Check the upgraded node
  ansible.builtin.import_tasks: healthy.yml
  when: not ansible_check_mode and _mount_enforcer_must_run
