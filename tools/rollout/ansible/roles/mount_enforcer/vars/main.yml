# SPDX-License-Identifier: GPL-2.0-or-later
---
_mount_enforcer_program: /usr/sbin/enforcer
_mount_enforcer_state_dir: "{{ _mount_enforcer_settings.paths.state_dir | default('/var/lib/enforcer') }}"
_mount_enforcer_settings_file: /etc/enforcer/enforcer.toml
_mount_enforcer_policy_dir: /etc/enforcer/policy.d
_mount_enforcer_audit_file: /etc/enforcer/policy.d/00-ansible-audit.toml
# It ends each policy file, so that the lines keep their numbers.
_mount_enforcer_mark: "# The Ansible role mount_enforcer has written this file."
_mount_enforcer_newline: "\n"
# Patterns for a line of TOML that is no comment, for one that begins a rule, and for the default that leases.
_mount_enforcer_content: '(?m)^\s*[^#\s]'
_mount_enforcer_rule: '(?m)^[^#\w\n]*rule\W*(\]\]|=\s*\[\s*[^\]\s])'
_mount_enforcer_lease: '(?m)^[^#\n]*multi_attached\W+lease'

_mount_enforcer_switches: [purge, unsigned, enforce, add_luns, fstab, hold]
_mount_enforcer_yes: ["true", "yes", "on", "1", "y", "t"]
_mount_enforcer_no: ["false", "no", "off", "0", "n", "f", ""]
# The way through JSON decrypts each !vault. A section or key without a value is left out.
_mount_enforcer_settings: >-
  {%- set sections = {} -%}
  {%- for name, keys in ((mount_enforcer_settings or {}) | to_json | from_json).items() if keys is not none -%}
  {%-   set _ = sections.update({name: dict(keys.items() | rejectattr(1, 'none')) if keys is mapping else keys}) -%}
  {%- endfor -%}
  {{ sections }}

_mount_enforcer_wanted_version: >-
  {{ _mount_enforcer_given.package | basename | regex_replace('^mount-enforcer[_-]|[_-].*$', '')
     if _mount_enforcer_given.package else _mount_enforcer_given.version }}
_mount_enforcer_daemon_version: "{{ _mount_enforcer_wanted_version | regex_replace('^[0-9]+:|[-+~].*$', '') }}"
_mount_enforcer_has_apt: "{{ _mount_enforcer_dpkg.stdout | default('') is match('dpkg ') }}"
_mount_enforcer_is_removed: >-
  {{ _mount_enforcer_installed | length > 0
     or (_mount_enforcer_given.purge and 'mount-enforcer config-files' in _mount_enforcer_dpkg.stdout | default('')) }}
_mount_enforcer_must_run: >-
  {{ 'enabled' in _mount_enforcer_unit.stdout_lines or 'inactive' not in _mount_enforcer_unit.stdout_lines }}
_mount_enforcer_is_serial: "{{ ansible_play_batch | length < ansible_play_hosts_all | length }}"
_mount_enforcer_is_limited: "{{ ansible_limit | default('') | length > 0 and groups.all | difference(ansible_play_hosts_all) | length > 0 }}"
_mount_enforcer_is_one_batch: "{{ not (_mount_enforcer_is_serial or _mount_enforcer_is_limited) }}"
# enforcer setup asks for its option --new then, which a user of the role cannot give.
_mount_enforcer_no_cluster: >-
  etcd has no cluster {{ _mount_enforcer_given.cluster }}. Correct mount_enforcer_cluster. To create a new cluster,
  name a host of the play in mount_enforcer_founder, and run the play once without --limit and serial.
  No host of that play may have joined a cluster before.
# Only for a new node that has joined a trial: a disk that looks local is known as shared once a second node reports it.
_mount_enforcer_is_early: >-
  {{ not (_mount_enforcer_given.policy or _mount_enforcer_is_member or _mount_enforcer_is_one_batch or _mount_enforcer_set_up_enforces) }}
_mount_enforcer_not_promoted: >-
  The rules of a new node stay in mode audit with serial or --limit, because other nodes may not have joined.
  Run the play again once they have.
# During the trial, the command has no disk by which to judge the lines of fstab. A later promotion could break the boot.
_mount_enforcer_may_hold: >-
  {{ (_mount_enforcer_runs or not ansible_check_mode)
     and (_mount_enforcer_enforces or _mount_enforcer_policy_enforces or _mount_enforcer_set_up_enforces
          or (_mount_enforcer_given.enforce and not _mount_enforcer_is_early)) }}
_mount_enforcer_failed: >-
  {{ ansible_play_batch | map('extract', hostvars) | selectattr('_mount_enforcer_has_failed', 'true')
     | map(attribute='inventory_hostname') | list + ansible_play_hosts_all | difference(ansible_play_hosts) }}

_mount_enforcer_access_keys: [ca, cert, key, server_name, username, password_file]
# By the key of [store] that names the file.
_mount_enforcer_credentials:
  - {key: ca, path: /etc/enforcer/ansible-ca.pem, text: "{{ mount_enforcer_ca | default('', true) | string }}"}
  - {key: cert, path: /etc/enforcer/ansible-node.pem, text: "{{ mount_enforcer_cert | default('', true) | string }}"}
  - {key: key, path: /etc/enforcer/ansible-node.key, text: "{{ mount_enforcer_key | default('', true) | string }}"}
  - {key: password_file, path: /etc/enforcer/ansible-etcd.password, text: "{{ mount_enforcer_password | default('', true) | string }}"}
_mount_enforcer_store: >-
  {{ _mount_enforcer_settings.store | default({})
     | combine({'kind': 'etcd', 'cluster': _mount_enforcer_given.cluster, 'endpoints': _mount_enforcer_given.etcd})
     | combine({'username': _mount_enforcer_given.username} if _mount_enforcer_given.username else {})
     | combine(_mount_enforcer_credentials | selectattr('text') | list | items2dict(value_name='path')) }}

# The texts of the files, by their paths. The settings are secret too, because fence agents have passwords.
_mount_enforcer_secrets: >-
  {{ _mount_enforcer_credentials | selectattr('text') | list | items2dict(key_name='path', value_name='text')
     | combine({_mount_enforcer_settings_file: lookup('ansible.builtin.template', 'enforcer.toml.j2') | string}
               if _mount_enforcer_settings else {}) }}
_mount_enforcer_audit_text: |
  [defaults]
  mode = "audit"
  {{ _mount_enforcer_mark }}
_mount_enforcer_policy_enforces: "{{ _mount_enforcer_given.policy | length > 0 and _mount_enforcer_audit_file not in _mount_enforcer_policy_texts }}"
_mount_enforcer_staged_policy: [/usr/lib/enforcer/policy.d, "{{ _mount_enforcer_stage.path }}{{ _mount_enforcer_policy_dir }}"]
_mount_enforcer_texts: "{{ _mount_enforcer_secrets | combine(_mount_enforcer_policy_texts) }}"

# A task that uses this sets _mount_enforcer_moved: the files that setup is to read from another place.
_mount_enforcer_setup_command: >-
  {%- set words = [_mount_enforcer_program, 'setup', '--json', '--etcd=' ~ _mount_enforcer_given.etcd | join(',')] -%}
  {%- for key, value in _mount_enforcer_store.items() if value -%}
  {%-   if key in ['cluster'] + _mount_enforcer_access_keys -%}
  {%-     set _ = words.append('--' ~ key | replace('_', '-') ~ '=' ~ _mount_enforcer_moved.get(value, value)) -%}
  {%-   endif -%}
  {%- endfor -%}
  {%- if _mount_enforcer_is_first and not _mount_enforcer_given.policy -%}
  {%-   set _ = words.extend(_mount_enforcer_given.exempt | map('regex_replace', '^', '--exempt=') | list) -%}
  {%-   set _ = words.extend(['--audit'] if _mount_enforcer_begins_trial else []) -%}
  {%- endif -%}
  {{ words }}
# The set-up of a package before 0.7.0 always begins a trial, and lacks the options for anything else.
_mount_enforcer_is_first: >-
  {{ not _mount_enforcer_is_member and (_mount_enforcer_wanted_version or _mount_enforcer_installed) is not match('0[.][0-6][.]') }}
# The policy by which the dry run judges a new node: that which will be in force at the end of the play.
_mount_enforcer_final_policy: >-
  {%- set files = _mount_enforcer_site_policy if _mount_enforcer_held_back is not skipped else _mount_enforcer_policy_texts -%}
  {{ ['--dir=/usr/lib/enforcer/policy.d'] + files | sort | map('regex_replace', '^', '--dir=' ~ _mount_enforcer_stage.path) | list
     if _mount_enforcer_is_first and _mount_enforcer_given.policy else [] }}
_mount_enforcer_final_settings: >-
  {{ ['--config=' ~ _mount_enforcer_stage.path ~ _mount_enforcer_settings_file]
     if _mount_enforcer_is_first and _mount_enforcer_settings_file in _mount_enforcer_differing else [] }}
# A new node must not be the only one that lacks the protection.
_mount_enforcer_begins_trial: >-
  {{ _mount_enforcer_given.trial and ansible_play_batch | map('extract', hostvars, '_mount_enforcer_enforces') is not any }}
# The site's own policy only records until mount_enforcer_enforce is true, if it did so before.
_mount_enforcer_stays_on_trial: >-
  {{ _mount_enforcer_audit_file in _mount_enforcer_there
     or (_mount_enforcer_may_record and ansible_play_batch | map('extract', hostvars, '_mount_enforcer_enforces') is not any
         and (_mount_enforcer_given.trial
              or ansible_play_hosts_all | map('extract', hostvars) | selectattr('_mount_enforcer_records', 'true') | list | length > 0)) }}
# Only set-up sees the nodes outside the batch.
_mount_enforcer_joins_trial: "{{ _mount_enforcer_foreseen.others_record | default(false) and not _mount_enforcer_given.enforce }}"

# The findings that make a node unhealthy. Those about other nodes, or about the mode audit, do not.
_mount_enforcer_faults:
  - two-writers
  - gate-off
  - cut-failed
  - cut-off
  - unleased-use
  - outdated-stack
  - wrong-path
  - reservation-missing
  - store-stopped
  - revoker-down
  - keeper-down
  - no-cluster
  - no-session
  - store-unreachable
  - joining

# What findings.yml has noted of each host that has had its turn.
_mount_enforcer_done: >-
  {{ ansible_play_hosts_all | map('extract', hostvars) | selectattr('_mount_enforcer_note', 'defined')
     | map(attribute='_mount_enforcer_note') | select | list }}
# The findings that fail the play. A task that uses this sets _mount_enforcer_report to a status, and item to its host's note.
_mount_enforcer_fatal: >-
  {%- set found = [] -%}
  {%- for each in _mount_enforcer_report.findings | rejectattr('accepted') if item.must_enforce -%}
  {%-   set is_between = each.code in ['peer-unguarded', 'unguarded-here'] -%}
  {%-   set waits = not _mount_enforcer_is_last and (is_between or (item.is_early and each.code == 'policy-audit')) -%}
  {%-   set is_outside = is_between and each.get('subject') and each.subject not in _mount_enforcer_nodes -%}
  {%-   if (each.severity == 'critical' or each.code in _mount_enforcer_faults) and not waits and not is_outside -%}
  {%-     set _ = found.append(each) -%}
  {%-   endif -%}
  {%- endfor -%}
  {{ found }}
_mount_enforcer_generated_file: "{{ _mount_enforcer_settings.paths.policy_dirs | default([_mount_enforcer_policy_dir]) | last }}/10-site.toml"
