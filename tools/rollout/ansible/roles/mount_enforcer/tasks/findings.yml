# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Note that this node has had its turn
  ansible.builtin.set_fact:
    _mount_enforcer_note:
      host: "{{ inventory_hostname }}"
      node: "{{ (_mount_enforcer_status.stdout | from_json).node | default(inventory_hostname) }}"
      is_early: "{{ _mount_enforcer_is_early }}"
      # The trial is there to find faults, so they do not stop it.
      must_enforce: >-
        {{ (_mount_enforcer_given.enforce or (_mount_enforcer_set_up_enforces and not _mount_enforcer_is_member)
            or (_mount_enforcer_foreseen.enforces | default(false) and _mount_enforcer_policy_enforces)) and not ansible_check_mode }}

- name: Note whether this is the last batch
  ansible.builtin.set_fact:
    _mount_enforcer_is_last: "{{ _mount_enforcer_done | length == ansible_play_hosts_all | length }}"
    _mount_enforcer_nodes: "{{ _mount_enforcer_done | map(attribute='node') | list }}"
    _mount_enforcer_earlier: "{{ _mount_enforcer_done | selectattr('must_enforce') | rejectattr('host', 'in', ansible_play_batch) | list }}"

# A daemon needs some seconds to learn of a change on another node. The last batch also asks for the earlier ones.
- name: Wait for critical findings to end
  ansible.builtin.command:
    argv: ["{{ _mount_enforcer_program }}", status, --json]
  delegate_to: "{{ item.host }}"
  loop: "{{ [_mount_enforcer_note] + (_mount_enforcer_earlier if _mount_enforcer_is_last and _mount_enforcer_note.host == ansible_play_batch[0] else []) }}"
  loop_control:
    label: "{{ item.host }}"
  vars:
    # Otherwise an ansible_host that is made from this name would lead back to the delegating host.
    inventory_hostname: "{{ item.host | default(_mount_enforcer_note.host) }}" # noqa: var-naming[read-only] var-naming[no-role-prefix]
    _mount_enforcer_report: "{{ _mount_enforcer_again.stdout | from_json }}"
    _mount_enforcer_suspect: >-
      {{ (_mount_enforcer_status.stdout | from_json).findings | rejectattr('accepted') | list | length > 0 }}
  register: _mount_enforcer_again
  changed_when: false
  retries: 8
  delay: 5
  until: _mount_enforcer_again.rc != 0 or _mount_enforcer_fatal | length == 0
    or _mount_enforcer_again.attempts > [_mount_enforcer_given.wait // 5, 6] | min
  when: item.host not in ansible_play_batch or (item.must_enforce and _mount_enforcer_suspect)

- name: Show the findings, with the settings that are pending
  ansible.builtin.debug:
    msg: >-
      {{ item.severity }}: {{ item.message }};
      {{ item.remedy ~ ('; or set mount_enforcer_add_luns' if item.code == 'lun-without-rule' and not _mount_enforcer_given.policy else '') }}
  loop: "{{ (_mount_enforcer_again.results[0].stdout | default(_mount_enforcer_status.stdout) | from_json).findings | rejectattr('accepted') | list }}"
  loop_control:
    label: "{{ item.code }}"

- name: Require that the nodes are protected
  ansible.builtin.fail:
    msg: >-
      {{ item.host }} has
      {% for each in _mount_enforcer_fatal %}{{ each.code }}: {{ each.message }}; {{ each.remedy }}. {% endfor %}
      {{ _mount_enforcer_not_promoted if item.is_early else '' }}
  loop: "{{ _mount_enforcer_answers | map(attribute='item') | list }}"
  loop_control:
    label: "{{ item.host }}"
    index_var: _mount_enforcer_index
  vars:
    _mount_enforcer_answers: "{{ _mount_enforcer_again.results | selectattr('stdout', 'defined') | list }}"
    _mount_enforcer_report: "{{ _mount_enforcer_answers[_mount_enforcer_index].stdout | from_json }}"
  when: _mount_enforcer_fatal | length > 0

# Facts outlast the play, and a later play of the playbook may use the role again.
- name: Forget the turns
  ansible.builtin.set_fact:
    _mount_enforcer_note: {}
  delegate_to: "{{ item }}"
  delegate_facts: true
  loop: "{{ ansible_play_hosts_all if _mount_enforcer_is_last and inventory_hostname == ansible_play_batch[0] else [] }}"
