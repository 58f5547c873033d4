# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Require that the play sees all its hosts at once
  ansible.builtin.fail:
    msg: A node of a later batch may hold a lease, so nothing is removed. Run the play without serial.
  when: _mount_enforcer_is_serial

- name: List the files
  ansible.builtin.find:
    paths: [/etc/enforcer, "{{ _mount_enforcer_state_dir }}", "{{ _mount_enforcer_program | dirname }}"]
    patterns: [enforcer, etcd-cluster.json, "ansible-*", "enforcer.toml.*~"]
    file_type: any
  register: _mount_enforcer_left

- name: Require that the program belongs to the package
  ansible.builtin.fail:
    msg: >-
      {{ _mount_enforcer_program }} is not from the package, so nothing is removed.
      See "Uninstalling" in docs/installing.md.
  when:
    - _mount_enforcer_installed | length == 0
    - _mount_enforcer_program in _mount_enforcer_left.files | map(attribute='path')

# The package refuses too, but only on its own node. The others would then be left without the gate.
- name: Ask for the leases
  ansible.builtin.command:
    argv: ["{{ _mount_enforcer_program }}", who, --json]
  register: _mount_enforcer_who
  check_mode: false
  changed_when: false
  failed_when: false
  when: _mount_enforcer_installed | length > 0

- name: Require that each member knows its leases
  ansible.builtin.fail:
    msg: >-
      The daemon or its store does not answer. This node may hold leases, so nothing is removed.
      To see why, run there: enforcer status
  when:
    - _mount_enforcer_installed | length > 0
    - ((_mount_enforcer_who.stdout | from_json).trouble | default('') | length > 0 if _mount_enforcer_who.rc == 0
      else 'etcd-cluster.json' in _mount_enforcer_left.files | map(attribute='path') | map('basename'))

- name: Require that no node holds a lease
  ansible.builtin.fail:
    msg: >-
      This node holds {{ _mount_enforcer_held | join(', ') }}, so nothing is removed.
      Move its work away, and then run there: enforcer drain
  vars:
    _mount_enforcer_told: "{{ _mount_enforcer_who.stdout | from_json }}"
    _mount_enforcer_held: >-
      {{ _mount_enforcer_told.leases | default([]) | selectattr('holder.boot_id', 'eq', _mount_enforcer_told.boot_id)
         | map(attribute='resource') | reject('match', 'wishes/') | list }}
  when:
    - _mount_enforcer_who.rc | default(1) == 0
    - _mount_enforcer_held | length > 0

- name: Remove the package
  ansible.builtin.package:
    name: mount-enforcer
    state: absent
    use: "{{ 'apt' if _mount_enforcer_has_apt else 'auto' }}"
    purge: "{{ _mount_enforcer_given.purge if _mount_enforcer_has_apt else omit }}"
  register: _mount_enforcer_removed
  when: not ansible_check_mode and _mount_enforcer_is_removed

- name: Show the warnings of the package, such as those about fstab
  ansible.builtin.debug:
    msg: "{{ ['mount-enforcer would be removed.'] if ansible_check_mode else _mount_enforcer_said }}"
  vars:
    _mount_enforcer_said: >-
      {{ (_mount_enforcer_removed.stdout_lines | default([]) + _mount_enforcer_removed.stderr_lines | default([]))
         | select('match', 'mount-enforcer: ') | list }}
  changed_when: ansible_check_mode
  when: _mount_enforcer_is_removed

- name: Delete the credentials, the copies of old settings, and what an RPM cannot purge
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: >-
    {{ _mount_enforcer_paths | intersect(_mount_enforcer_credentials | map(attribute='path') | list)
       + (_mount_enforcer_paths | select('match', _mount_enforcer_settings_file) | list if _mount_enforcer_given.purge else [])
       + ([_mount_enforcer_settings_file, '/var/lib/enforcer', '/var/log/enforcer', '/run/enforcer/cluster.toml',
           '/run/enforcer/terms.json', '/etc/udev/enforcer-hold.off', '/etc/udev/enforcer-homes.json',
           '/etc/enforcer/.enforcer.toml.last']
          if _mount_enforcer_given.purge and not _mount_enforcer_has_apt else []) }}
  vars:
    _mount_enforcer_paths: "{{ _mount_enforcer_left.files | map(attribute='path') | list }}"
  diff: false
