# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Ask the daemon
  ansible.builtin.command:
    argv: ["{{ _mount_enforcer_program }}", status, --json]
  register: _mount_enforcer_asked
  check_mode: false
  changed_when: false
  failed_when: false
  when: _mount_enforcer_installed | length > 0

- name: List the files
  ansible.builtin.find:
    paths: [/etc/enforcer, "{{ _mount_enforcer_policy_dir }}", "{{ _mount_enforcer_state_dir }}"]
    patterns: ["*.toml", "ansible-*", etcd-cluster.json]
    file_type: any
    get_checksum: true
  register: _mount_enforcer_listed
  no_log: true # a password can be guessed from its checksum
  when: _mount_enforcer_installed | length > 0 or not ansible_check_mode

- name: Find the policy files that the role has written
  ansible.builtin.find:
    paths: "{{ _mount_enforcer_policy_dir }}"
    patterns: ["*.toml"]
    contains: "{{ _mount_enforcer_mark | regex_escape }}"
  register: _mount_enforcer_marked
  when: _mount_enforcer_given.policy | length > 0 and _mount_enforcer_listed is not skipped

- name: Note the state of the node
  ansible.builtin.set_fact:
    _mount_enforcer_has_failed: false
    _mount_enforcer_there: "{{ _mount_enforcer_paths }}"
    _mount_enforcer_runs: "{{ _mount_enforcer_told.store.kind | default('') == 'etcd' }}"
    _mount_enforcer_is_member: "{{ _mount_enforcer_has_joined }}"
    _mount_enforcer_enforces: "{{ _mount_enforcer_told.guarded.enforce | default(0) > 0 }}"
    _mount_enforcer_records: >-
      {{ _mount_enforcer_has_other_trial or _mount_enforcer_paths | select('eq', _mount_enforcer_audit_file) | list | length > 0 }}
    # A member whose daemon does not tell may be past its trial.
    _mount_enforcer_may_record: "{{ not _mount_enforcer_has_joined or _mount_enforcer_has_other_trial }}"
    # An earlier play may have ended between the writing and the reload.
    _mount_enforcer_is_stale: >-
      {{ (_mount_enforcer_given.policy | length > 0 and _mount_enforcer_told.files.policy_differs | default(false))
         or (_mount_enforcer_settings | length > 0 and _mount_enforcer_told.files.not_reloaded | default([]) | length > 0) }}
  vars:
    # Under the role's own policy, only its file for the mode audit makes a trial. A rule that records does not.
    _mount_enforcer_has_other_trial: "{{ _mount_enforcer_told.guarded.audit | default(0) > 0 and not _mount_enforcer_marked.files | default([]) }}"
    _mount_enforcer_paths: "{{ _mount_enforcer_listed.files | default([]) | map(attribute='path') | list }}"
    _mount_enforcer_told: "{{ _mount_enforcer_asked.stdout | from_json if _mount_enforcer_asked.rc | default(1) == 0 else {} }}"
    _mount_enforcer_has_joined: >-
      {{ _mount_enforcer_told.store.kind | default('sqlite') != 'sqlite'
         or 'etcd-cluster.json' in _mount_enforcer_paths | map('basename') }}
