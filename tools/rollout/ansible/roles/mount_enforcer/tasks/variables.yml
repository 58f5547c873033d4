# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Read the files of mount_enforcer_policy
  ansible.builtin.set_fact:
    _mount_enforcer_site_policy: >-
      {%- set texts = {} -%}
      {%- for file in _mount_enforcer_given.policy -%}
      {%-   set text = lookup('ansible.builtin.template', file) if file.endswith('.j2')
                       else lookup('ansible.builtin.file', file, rstrip=false) -%}
      {%-   set path = _mount_enforcer_policy_dir ~ '/' ~ file | basename | regex_replace('[.]j2$', '') -%}
      {%-   set _ = texts.update({path: [text or '', _mount_enforcer_mark, ''] | join(_mount_enforcer_newline)}) -%}
      {%- endfor -%}
      {{ texts }}
    _mount_enforcer_is_older: >-
      {{ _mount_enforcer_installed | length > 0 and _mount_enforcer_wanted_version is match('[0-9]')
         and _mount_enforcer_installed is version(_mount_enforcer_wanted_version, '<') }}

- name: Check the variables
  ansible.builtin.fail:
    msg: "{{ _mount_enforcer_mistakes | selectattr('found') | map(attribute='say') | join(' ') }}"
  when: _mount_enforcer_mistakes | selectattr('found') | list | length > 0
  vars:
    # With serial and another order, the inventory's first host may not have had its turn.
    _mount_enforcer_first: >-
      {{ ansible_play_hosts_all | map('extract', hostvars) | selectattr('_mount_enforcer_site_policy', 'defined')
         | map(attribute='inventory_hostname') | first }}
    _mount_enforcer_mistakes:
      - found: "{{ not _mount_enforcer_given.cluster or not _mount_enforcer_given.etcd }}"
        say: Set mount_enforcer_cluster and mount_enforcer_etcd.
      - found: "{{ _mount_enforcer_given.cluster != hostvars[_mount_enforcer_first]._mount_enforcer_given.cluster }}"
        say: "{{ _mount_enforcer_first }} has another mount_enforcer_cluster. Correct the name, or use two plays."
      - found: "{{ _mount_enforcer_site_policy != hostvars[_mount_enforcer_first]._mount_enforcer_site_policy }}"
        say: "{{ _mount_enforcer_first }} would get another policy. Let mount_enforcer_policy be the same for all."
      - found: >-
          {{ _mount_enforcer_site_policy | map('basename') | reject('eq', _mount_enforcer_audit_file | basename)
             | select('match', '[0-9][0-9]-.+[.]toml$') | list | length != _mount_enforcer_given.policy | length }}
        say: Give each file of mount_enforcer_policy a name of its own, as NN-name.toml or NN-name.toml.j2.
      - found: "{{ _mount_enforcer_site_policy.values() | reject('search', _mount_enforcer_content) | list | length > 0 }}"
        say: A file of mount_enforcer_policy is empty. Fill it, or take it off the list.
      - found: >-
          {{ _mount_enforcer_given.policy | length > 0
             and _mount_enforcer_site_policy.values() | select('search', _mount_enforcer_rule) | list | length == 0
             and _mount_enforcer_site_policy.values() | select('search', _mount_enforcer_lease) | list | length == 0 }}
        say: >-
          mount_enforcer_policy has no rule, so shared disks would be refused or unguarded.
          Write multi_attached = "lease" into its [defaults], or give each a rule.
      - found: "{{ _mount_enforcer_dpkg.stdout | default('') is search('mount-enforcer (half-|unpacked)') }}"
        say: >-
          The installation of mount-enforcer was interrupted. If dpkg calls it half-installed, install it again by hand.
          Otherwise run on this node: dpkg --configure -a
      - found: "{{ _mount_enforcer_given.policy | length > 0 and _mount_enforcer_settings.paths.policy_dirs is defined }}"
        say: mount_enforcer_policy goes to {{ _mount_enforcer_policy_dir }}. Remove policy_dirs from the settings.
      - found: "{{ _mount_enforcer_settings.values() | reject('mapping') | list | length > 0 }}"
        say: Put each key of mount_enforcer_settings below its section.
      - found: >-
          {{ _mount_enforcer_settings.store | default({}) | list | intersect(['kind', 'cluster', 'endpoints'])
             | length > 0 }}
        say: The role sets kind, cluster and endpoints. Remove them from mount_enforcer_settings.
      - found: "{{ _mount_enforcer_given.founder | length > 0 and _mount_enforcer_given.founder not in groups.all }}"
        say: mount_enforcer_founder must name a host of the inventory.
      - found: "{{ _mount_enforcer_given.package | length > 0 and _mount_enforcer_wanted_version is not match('[0-9]') }}"
        say: The name of mount_enforcer_package must contain its version, as in mount-enforcer_0.7.0_amd64.deb.
      - found: "{{ not _mount_enforcer_given.package and _mount_enforcer_given.version is not match('[0-9*]|$') }}"
        say: mount_enforcer_version must be empty, or a version such as 0.7.0.
      - found: >-
          {{ _mount_enforcer_installed | length > 0 and _mount_enforcer_wanted_version is match('[0-9]')
             and _mount_enforcer_installed is version(_mount_enforcer_wanted_version, '>') }}
        say: >-
          This node has {{ _mount_enforcer_installed }}, and the role installs no older version.
          Name that version, or see "Going back" in docs/upgrading.md.
