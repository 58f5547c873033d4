# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Run enforcer setup
  ansible.builtin.command:
    argv: "{{ _mount_enforcer_setup_command + _mount_enforcer_options + (['--dry-run'] if ansible_check_mode else []) }}"
    expand_argument_vars: "{{ false if ansible_version.full is version('2.16', '>=') else omit }}"
  vars:
    _mount_enforcer_moved: {}
  # A new node finds a double use only if the other user has joined before.
  throttle: "{{ 1 if _mount_enforcer_is_first and not ansible_check_mode else 0 }}"
  register: _mount_enforcer_setup
  check_mode: false
  changed_when: _mount_enforcer_setup.rc == 0 and (_mount_enforcer_setup.stdout | from_json).changed
  failed_when: _mount_enforcer_setup.rc != 0 and 'add --new' not in _mount_enforcer_setup.stderr | default('')
  # In check mode, the files that it would read are not in place. files.yml has checked them.
  when: not (ansible_check_mode and _mount_enforcer_differing | length > 0)

- name: Require the cluster
  ansible.builtin.fail:
    msg: "{{ _mount_enforcer_no_cluster }} {{ _mount_enforcer_setup.stderr_lines | reject('search', 'add --new') | join(' ') }}"
  when: _mount_enforcer_setup.rc | default(0) != 0

- name: Note whether the node enforces
  ansible.builtin.set_fact:
    _mount_enforcer_set_up_enforces: "{{ (_mount_enforcer_setup.stdout | from_json).enforces | default(false) }}"
  when: _mount_enforcer_setup is not skipped

- name: Show the notes of the set-up
  ansible.builtin.debug:
    msg: "{{ _mount_enforcer_notes }}"
  vars:
    _mount_enforcer_notes: >-
      {{ _mount_enforcer_answer.done | selectattr('did', 'eq', 'note') | map(attribute='what') | list
         + ([_mount_enforcer_answer.takeover] if _mount_enforcer_answer.changed and 'takeover' in _mount_enforcer_answer else []) }}
    _mount_enforcer_answer: "{{ _mount_enforcer_setup.stdout | from_json }}"
  when:
    - _mount_enforcer_setup is not skipped
    - _mount_enforcer_notes | length > 0
