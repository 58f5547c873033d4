# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Decide whether to create the cluster
  ansible.builtin.import_tasks: founding.yml

- name: Decide on the mode audit
  ansible.builtin.set_fact:
    # A forgotten variable must not end the protection, and a new node must not be the only one that lacks it.
    _mount_enforcer_policy_texts: >-
      {{ _mount_enforcer_site_policy | combine({_mount_enforcer_audit_file: _mount_enforcer_audit_text}
         if _mount_enforcer_given.policy and not _mount_enforcer_given.enforce and _mount_enforcer_stays_on_trial else {}) }}
    _mount_enforcer_set_up_enforces: false
    _mount_enforcer_foreseen: {}

# The next boot is judged by the node's settings. Here only setup writes etcd into them, so the node records until then.
- name: Hold back the policy of a new node
  ansible.builtin.set_fact:
    _mount_enforcer_policy_texts: "{{ _mount_enforcer_site_policy | combine({_mount_enforcer_audit_file: _mount_enforcer_audit_text}) }}"
  register: _mount_enforcer_held_back
  when:
    - _mount_enforcer_policy_enforces and not ansible_check_mode
    - not (_mount_enforcer_is_member or _mount_enforcer_enforces or _mount_enforcer_settings)

- name: Update the files
  ansible.builtin.import_tasks: update.yml

- name: Create the cluster
  ansible.builtin.include_tasks: setup.yml
  vars:
    _mount_enforcer_options: [--new]
  when: _mount_enforcer_founds and inventory_hostname == _mount_enforcer_given.founder

- name: Join the cluster
  ansible.builtin.include_tasks: setup.yml
  vars:
    _mount_enforcer_options: "{{ ['--new'] if _mount_enforcer_founds and ansible_check_mode else [] }}"
  when: not (_mount_enforcer_founds and inventory_hostname == _mount_enforcer_given.founder)

- name: Enforce the policy that was held back
  when: _mount_enforcer_held_back is not skipped and not _mount_enforcer_joins_trial
  block:
    - name: Leave out the mode audit
      ansible.builtin.set_fact:
        _mount_enforcer_policy_texts: "{{ _mount_enforcer_site_policy }}"

    - name: Inspect the node again
      ansible.builtin.include_tasks: look.yml

    - name: Update the files again
      ansible.builtin.include_tasks: update.yml

    # On every other way, setup or the promotion does that. A rebuild that fails leaves a finding.
    - name: Bring the hold into each initramfs
      ansible.builtin.command:
        argv: ["{{ _mount_enforcer_program }}", policy, reload, --json]
      register: _mount_enforcer_reloaded
      changed_when: ((_mount_enforcer_reloaded.stdout or '{}') | from_json).rebuilt | default([]) | length > 0

- name: Enforce, and report what needs attention
  ansible.builtin.import_tasks: enforce.yml
