# SPDX-License-Identifier: GPL-2.0-or-later
---
# A file that somebody else has written may hold an exception that the node needs. It is neither deleted nor ignored.
- name: Require that the node has no policy of its own
  ansible.builtin.fail:
    msg: >-
      mount_enforcer_policy lacks {{ _mount_enforcer_foreign | join(', ') }}, which the role has not written.
      Add a file of that name to the list, or remove it from this node.
  vars:
    _mount_enforcer_foreign: >-
      {{ _mount_enforcer_surplus | reject('eq', _mount_enforcer_audit_file)
         | difference(_mount_enforcer_marked.files | default([]) | map(attribute='path') | list) }}
  when: _mount_enforcer_foreign | length > 0

# enforcer setup takes no credentials from a place that a reboot empties, such as /run.
- name: Create a private directory
  ansible.builtin.tempfile:
    path: /var/cache
    prefix: enforcer-ansible.
    state: directory
  register: _mount_enforcer_stage
  check_mode: false
  changed_when: false

# A failure is only noted here. So each node learns of it, and can clean up before the play stops.
- name: Check the files on each node
  any_errors_fatal: false
  block:
    - name: Check the files
      ansible.builtin.import_tasks: check.yml
  rescue:
    - name: Say how a cluster is created
      ansible.builtin.debug:
        msg: "{{ _mount_enforcer_no_cluster }}"
      when: "'add --new' in ansible_failed_result.stderr | default('')"

    - name: Note the failed check
      ansible.builtin.set_fact:
        _mount_enforcer_has_failed: true

- name: Put the files in place
  ansible.builtin.include_tasks: place.yml
  when: _mount_enforcer_failed | length == 0

- name: Delete the private directory
  ansible.builtin.file:
    path: "{{ _mount_enforcer_stage.path }}"
    state: absent
  check_mode: false
  changed_when: false
  diff: false
