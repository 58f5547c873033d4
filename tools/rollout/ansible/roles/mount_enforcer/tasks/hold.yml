# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Switch the hold on, as mount_enforcer_hold asks
  ansible.builtin.command:
    argv: ["{{ _mount_enforcer_program }}", setup, --hold, "{{ '--dry-run' if ansible_check_mode else '--yes' }}", --json]
  register: _mount_enforcer_switched
  check_mode: false
  changed_when: ((_mount_enforcer_switched.stdout or '{}') | from_json).changed | default(false)
  # A later task fails, so that each node first shows what it has done.
  failed_when: false

- name: Show the stacks that the hold keeps from starting
  ansible.builtin.debug:
    msg: "{{ _mount_enforcer_lines }}"
  vars:
    _mount_enforcer_lines: >-
      {%- set done = (_mount_enforcer_switched.stdout or '{}') | from_json -%}
      {%- set lines = [] -%}
      {%- for key, words in [('stacks', 'does not start by itself with the hold'), ('rebuilt', 'rebuilt'), ('notes', 'note')] -%}
      {%-   set _ = lines.extend(done.get(key, []) | map('regex_replace', '^', words ~ ': ')) -%}
      {%- endfor -%}
      {{ lines }}
  when: _mount_enforcer_lines | length > 0

- name: Require a package that has the hold
  ansible.builtin.fail:
    msg: >-
      The package of this node is too old for mount_enforcer_hold, which needs 0.6.0.
      Name a newer one in mount_enforcer_package or mount_enforcer_version.
  when: _mount_enforcer_switched.rc == 2 and _mount_enforcer_switched.stderr is search('(no option|unrecognized arguments).*--hold')

- name: Require that the hold covers every stack
  ansible.builtin.debug:
    msg: >-
      {% for each in _mount_enforcer_in_the_way %}{{ each.message }}; {{ each.remedy }}. {% else %}
      {{ _mount_enforcer_switched.stderr | default(_mount_enforcer_switched.msg, true) }}{% endfor %}
  vars:
    _mount_enforcer_in_the_way: "{{ ((_mount_enforcer_switched.stdout or '{}') | from_json).left | default([]) }}"
  # In check mode, fstab still lacks the x-enforcer that the play would add.
  failed_when: not (ansible_check_mode and _mount_enforcer_given.fstab and _mount_enforcer_in_the_way | length > 0)
  when: _mount_enforcer_switched.rc != 0
