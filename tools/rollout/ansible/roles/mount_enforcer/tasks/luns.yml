# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Generate the missing rules
  ansible.builtin.command:
    argv: ["{{ _mount_enforcer_program }}", policy, generate, --new]
  register: _mount_enforcer_generated
  check_mode: false
  changed_when: false

- name: Show the new rules, and the disks that get none
  ansible.builtin.debug:
    msg: "{{ _mount_enforcer_generated.stdout_lines + _mount_enforcer_generated.stderr_lines }}"
  changed_when: ansible_check_mode and _mount_enforcer_generated.stdout | length > 0

- name: Add the new rules
  when: _mount_enforcer_generated.stdout | length > 0 and not ansible_check_mode
  block:
    - name: Read the policy without them
      ansible.builtin.command:
        argv: [cat, "{{ _mount_enforcer_generated_file }}"]
        strip_empty_ends: false
      register: _mount_enforcer_without_luns
      changed_when: false
      failed_when: _mount_enforcer_without_luns.rc != 0 and 'No such file' not in _mount_enforcer_without_luns.stderr
      environment: {LC_ALL: C}

    - name: Append them to the generated policy
      ansible.builtin.command:
        argv: [tee, --append, "{{ _mount_enforcer_generated_file }}"]
        stdin: "{{ _mount_enforcer_generated.stdout }}"
      changed_when: true

    # A promotion reloads too.
    - name: Load them
      ansible.builtin.command:
        argv: ["{{ _mount_enforcer_program }}", policy, reload]
      changed_when: true
      when: not _mount_enforcer_given.enforce
