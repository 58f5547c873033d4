# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Copy the files to check them
  ansible.builtin.command:
    argv: [install, -D, --mode=600, /dev/stdin, "{{ _mount_enforcer_stage.path }}{{ item }}"]
    stdin: "{{ _mount_enforcer_texts[item] | string }}"
    stdin_add_newline: false
  loop: "{{ _mount_enforcer_differing | union(_mount_enforcer_policy_texts | list) }}"
  check_mode: false
  changed_when: false
  no_log: true

- name: Check the policy as a whole
  ansible.builtin.command:
    argv: "{{ [_mount_enforcer_program, 'policy', 'check'] + _mount_enforcer_staged_policy }}"
  register: _mount_enforcer_checked
  check_mode: false
  changed_when: false
  when: _mount_enforcer_given.policy | length > 0

- name: Show what the check says of the policy
  ansible.builtin.debug:
    msg: "{{ _mount_enforcer_checked.stdout_lines }}"
  when: _mount_enforcer_given.policy | length > 0

- name: Check mount_enforcer_settings
  ansible.builtin.command:
    argv:
      - "{{ _mount_enforcer_program }}"
      - config
      - check
      - "{{ _mount_enforcer_stage.path }}{{ _mount_enforcer_settings_file }}"
  check_mode: false
  changed_when: false
  when: _mount_enforcer_settings_file in _mount_enforcer_differing

# The next check lays the new keys over the old ones, so it would not miss one that the new file lacks.
- name: Check that the new settings keep the connection to etcd
  when: _mount_enforcer_is_member and _mount_enforcer_settings_file in _mount_enforcer_differing
  block:
    - name: Read the old settings
      ansible.builtin.command:
        argv: ["{{ _mount_enforcer_program }}", config, check, --json, "{{ _mount_enforcer_settings_file }}"]
      register: _mount_enforcer_old
      check_mode: false
      changed_when: false
      failed_when: false
      no_log: true

    - name: Require each credential of the old settings
      ansible.builtin.fail:
        msg: >-
          The new settings lack {{ _mount_enforcer_lost | join(', ') }} in [store]. Set the variables for them.
          If etcd no longer requires them, first remove them from {{ _mount_enforcer_settings_file }}.
      vars:
        _mount_enforcer_lost: >-
          {{ (_mount_enforcer_old.stdout | from_json).settings.store | default({}) | dict2items | selectattr('value')
             | map(attribute='key') | select('in', _mount_enforcer_access_keys)
             | reject('in', _mount_enforcer_store | dict2items | selectattr('value') | map(attribute='key') | list) | list }}
      when: _mount_enforcer_lost | length > 0

# It reads the old settings too, so it refuses another cluster. And a wrong password never reaches a running daemon.
- name: Check the node, and the connection to etcd
  ansible.builtin.command:
    argv: >-
      {{ _mount_enforcer_setup_command + _mount_enforcer_final_settings + _mount_enforcer_final_policy
         + ['--dry-run'] + (['--new'] if _mount_enforcer_founds else []) }}
    expand_argument_vars: "{{ false if ansible_version.full is version('2.16', '>=') else omit }}"
  vars:
    _mount_enforcer_moved: >-
      {{ dict(_mount_enforcer_differing
              | zip(_mount_enforcer_differing | map('regex_replace', '^', _mount_enforcer_stage.path))) }}
  register: _mount_enforcer_tried
  check_mode: false
  changed_when: false
  when: not _mount_enforcer_is_member or _mount_enforcer_differing | difference(_mount_enforcer_policy_texts | list) | length > 0

- name: Note what the set-up of a new node says of its final policy
  ansible.builtin.set_fact:
    _mount_enforcer_foreseen: "{{ _mount_enforcer_tried.stdout | from_json }}"
  when: _mount_enforcer_final_policy | length > 0

- name: Join the trial of the live nodes
  when: _mount_enforcer_joins_trial
  block:
    - name: Add the mode audit
      ansible.builtin.set_fact:
        _mount_enforcer_policy_texts: "{{ _mount_enforcer_site_policy | combine({_mount_enforcer_audit_file: _mount_enforcer_audit_text}) }}"
        _mount_enforcer_differing: "{{ _mount_enforcer_differing | union([_mount_enforcer_audit_file]) }}"

    - name: Report the trial
      ansible.builtin.debug:
        msg: The live nodes only record, so this one does too, until mount_enforcer_enforce is true.
