# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Add rules for new LUNs
  ansible.builtin.include_tasks: luns.yml
  when: _mount_enforcer_given.add_luns and _mount_enforcer_is_member and not _mount_enforcer_given.policy

- name: Let the lines of fstab wait for the store
  ansible.builtin.include_tasks: fstab.yml
  vars:
    _mount_enforcer_dirs: []
  when: _mount_enforcer_given.fstab

- name: Enforce the generated rules
  when: _mount_enforcer_given.enforce and not _mount_enforcer_given.policy
  block:
    - name: Promote the rules
      ansible.builtin.command:
        argv: ["{{ _mount_enforcer_program }}", policy, promote, --all, --json]
      register: _mount_enforcer_promoted
      changed_when: ((_mount_enforcer_promoted.stdout or '{}') | from_json) | dict2items
        | selectattr('key', 'in', ['files', 'rebuilt']) | selectattr('value') | list | length > 0
      # A later task fails, so that each node first shows what it has done.
      failed_when: false
      when: not ansible_check_mode and not _mount_enforcer_is_early

    # In mode audit they would let this node use a LUN that it was refused before.
    - name: Take the new rules out again, because the promotion has failed
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - cp -p "$1" "$1.old" && cat > "$1.old" && mv "$1.old" "$1" && "$2" policy reload
          - sh
          - "{{ _mount_enforcer_generated_file }}"
          - "{{ _mount_enforcer_program }}"
        stdin: "{{ _mount_enforcer_without_luns.stdout or '\n' }}"
        stdin_add_newline: false
      changed_when: true
      when:
        - _mount_enforcer_promoted.rc | default(0) != 0 and _mount_enforcer_without_luns.stdout is defined
        # During a trial, the old file would take other rules back to mode audit.
        - _mount_enforcer_without_luns.stdout is not search('(?m)^ *mode *= *.audit')

    - name: Stop if the promotion could not begin
      ansible.builtin.fail:
        msg: "{{ _mount_enforcer_promoted.stderr | default(_mount_enforcer_promoted.msg, true) }}"
      when: _mount_enforcer_promoted.rc | default(0) != 0 and not _mount_enforcer_promoted.stdout | default('')

    - name: Show what the promotion has done
      ansible.builtin.debug:
        msg: "{{ _mount_enforcer_lines }}"
      vars:
        _mount_enforcer_lines: >-
          {%- set done = _mount_enforcer_promoted.stdout | from_json -%}
          {%- set lines = [] -%}
          {%- for key, words in [('promoted', 'promoted'), ('removed', 'removed, because its disks look local'),
                                 ('added', 'added'), ('files', 'changed'), ('rebuilt', 'rebuilt'), ('warnings', 'warning')] -%}
          {%-   set _ = lines.extend(done.get(key, []) | map('regex_replace', '^', words ~ ': ')) -%}
          {%- endfor -%}
          {%- for each in done.get('skipped', []) -%}
          {%-   set _ = lines.append('skipped: ' ~ each.rule ~ ': ' ~ each.message ~ '; ' ~ each.remedy) -%}
          {%- endfor -%}
          {{ lines + (['The generated rules are now one, ' ~ done.joined ~ '.'] if done.get('joined') and done.files else [])
             + (['The trial has ended.'] if done.get('defaults_ended') else [])
             + _mount_enforcer_promoted.stderr_lines | reject('search', 'warning: ') | list }}
      failed_when: _mount_enforcer_promoted.rc != 0
      when:
        - _mount_enforcer_promoted is not skipped
        - _mount_enforcer_lines | length > 0 or _mount_enforcer_promoted.rc != 0

    - name: Report that the rules are not promoted yet
      ansible.builtin.debug:
        msg: "{{ _mount_enforcer_not_promoted }}"
      when: _mount_enforcer_is_early

    - name: Report whether a rule is left to promote
      ansible.builtin.command:
        argv: ["{{ _mount_enforcer_program }}", policy, show, --json]
      register: _mount_enforcer_shown
      check_mode: false
      changed_when: _mount_enforcer_shown.rc == 0
        and 'audit' in (_mount_enforcer_shown.stdout | from_json).rules | map(attribute='mode')
      when: ansible_check_mode and not _mount_enforcer_is_early

- name: Switch the hold on, also where it was switched off
  ansible.builtin.include_tasks: hold.yml
  when: _mount_enforcer_given.hold and _mount_enforcer_may_hold

- name: Report that mount_enforcer_hold waits
  ansible.builtin.debug:
    msg: mount_enforcer_hold takes effect once this node enforces.
  when: _mount_enforcer_given.hold and not _mount_enforcer_may_hold

- name: Report what needs attention
  when: _mount_enforcer_runs or not ansible_check_mode
  block:
    - name: Ask for the findings
      ansible.builtin.command:
        argv: ["{{ _mount_enforcer_program }}", status, --json]
      register: _mount_enforcer_status
      check_mode: false
      changed_when: false

    - name: Judge the findings
      ansible.builtin.import_tasks: findings.yml

    # An earlier play may have stopped at this node's upgrade. Neither the next batch nor a green play may follow that.
    - name: Check a node that had the wanted version already
      ansible.builtin.include_tasks: healthy.yml
      when:
        - _mount_enforcer_installed | length > 0 and _mount_enforcer_wanted_version is match('[0-9]')
        - _mount_enforcer_is_serial
          or (_mount_enforcer_status.stdout | from_json).version | default('') != _mount_enforcer_daemon_version
