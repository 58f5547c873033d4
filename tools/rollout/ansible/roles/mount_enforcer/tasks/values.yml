# SPDX-License-Identifier: GPL-2.0-or-later
---
# A variable may be empty, a number, a !vault, or a string from -e or an INI inventory.
# The secrets stay out of this fact, because -v prints it.
- name: Read the variables
  ansible.builtin.set_fact:
    _mount_enforcer_given: >-
      {%- set given = {'wrong': []} -%}
      {%- for name, value in (_mount_enforcer_written | to_json | from_json).items() -%}
      {%-   set text = '' if value is none or value is false else value | string | trim -%}
      {%-   if name in _mount_enforcer_switches -%}
      {%-     set read, fits, kind = text | lower in _mount_enforcer_yes, text | lower in _mount_enforcer_yes + _mount_enforcer_no, 'true or false' -%}
      {%-   elif name == 'state' -%}
      {%-     set read, fits, kind = text or 'present', text in ['', 'present', 'absent'], 'present or absent' -%}
      {%-   elif name == 'wait' -%}
      {%-     set read, fits, kind = text | int(180), text is match('[0-9]*([.]0)?$'), 'a number of seconds' -%}
      {%-   elif name in ['etcd', 'policy', 'exempt'] -%}
      {%-     set items = value | select | list if value | type_debug == 'list'
                          else text | regex_replace(_mount_enforcer_list_marks, '') | regex_findall(_mount_enforcer_word) -%}
      {%-     set read = items | map('trim') | list -%}
      {%-     set fits, kind = value is not mapping and items | reject('string') | list == [], 'a list of strings' -%}
      {%-   else -%}
      {%-     set read, fits, kind = text, value is string or value is not iterable, 'one string' -%}
      {%-   endif -%}
      {%-   set _ = given.update({name: read}) -%}
      {%-   set _ = given.update({'trial': not read and (value is false or text != '')} if name == 'enforce' else {}) -%}
      {%-   set _ = given.wrong.extend([] if fits else ['mount_enforcer_' ~ name ~ ' must be ' ~ kind ~ '.']) -%}
      {%- endfor -%}
      {{ given }}
  vars:
    _mount_enforcer_list_marks: '^\[(?=.*\]$)|\]$'
    _mount_enforcer_word: '[^\s,"'']+'
    _mount_enforcer_names: >-
      {{ _mount_enforcer_switches + ['state', 'wait', 'etcd', 'policy', 'exempt', 'package', 'version', 'cluster', 'founder', 'username'] }}
    _mount_enforcer_written: >-
      {{ dict(_mount_enforcer_names | zip(query('ansible.builtin.vars', *_mount_enforcer_names | map('regex_replace', '^', 'mount_enforcer_')))) }}

- name: Check the types of the variables
  ansible.builtin.fail:
    msg: "{{ _mount_enforcer_wrong | join(' ') }}"
  when: _mount_enforcer_wrong | length > 0
  vars:
    _mount_enforcer_wrong: >-
      {%- set wrong = [] -%}
      {%- for name, value in ({'ca': mount_enforcer_ca, 'cert': mount_enforcer_cert, 'key': mount_enforcer_key,
                               'password': mount_enforcer_password} | to_json | from_json).items() if value -%}
      {%-   if value is not string and (value is true or value is iterable) -%}
      {%-     set _ = wrong.append('mount_enforcer_' ~ name ~ ' must be one string. Put it in quotes.') -%}
      {%-   elif name != 'password' and value | string is match('(?!.*-----BEGIN).*[./].*$') -%}
      {%-     set _ = wrong.append('mount_enforcer_' ~ name ~ ' must be PEM text, not a path. Use the lookup "file".') -%}
      {%-   endif -%}
      {%- endfor -%}
      {%- if (mount_enforcer_settings or {}) is not mapping -%}
      {%-   set _ = wrong.append('mount_enforcer_settings must be a dictionary of sections. Only its values can be a !vault.') -%}
      {%- endif -%}
      {{ _mount_enforcer_given.wrong + wrong }}
