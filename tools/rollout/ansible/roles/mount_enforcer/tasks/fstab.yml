# SPDX-License-Identifier: GPL-2.0-or-later
---
# Only a package before 0.7.0 edits a file, and tells of changed lines and of services.
- name: Run enforcer setup --fstab, as mount_enforcer_fstab asks
  ansible.builtin.command:
    argv: >-
      {{ [_mount_enforcer_program, 'setup', '--fstab', '--dry-run' if ansible_check_mode else '--yes', '--json']
         + _mount_enforcer_dirs | map('regex_replace', '^', '--dir=') | list }}
  register: _mount_enforcer_edited
  check_mode: false
  changed_when: ((_mount_enforcer_edited.stdout or '{}') | from_json).files | default([]) | length > 0
  # A line that cannot wait may be accepted, or its rule may only record. The check of the next boot decides.
  failed_when: _mount_enforcer_edited.rc != 0 and not ((_mount_enforcer_edited.stdout or '{}') | from_json).get('left')

- name: Show the changed lines, and the services that would not wait
  ansible.builtin.debug:
    msg: "{{ _mount_enforcer_lines }}"
  vars:
    _mount_enforcer_lines: >-
      {%- set done = _mount_enforcer_edited.stdout | from_json -%}
      {%- set lines = [] -%}
      {%- for key, form in [('lines', '%(place)s becomes: %(new)s'), ('left', '%(place)s cannot wait: %(message)s; %(remedy)s'),
                            ('services', '%(unit)s would not wait for %(target)s; %(remedy)s')] -%}
      {%-   for each in done.get(key, []) -%}
      {%-     set _ = lines.append(form | format(**each)) -%}
      {%-   endfor -%}
      {%- endfor -%}
      {{ lines + done.get('copies', []) | map('regex_replace', '^', 'copy of the old file: ') | list }}
  when: _mount_enforcer_lines | length > 0
