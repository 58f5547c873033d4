# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Tell of the package
  ansible.builtin.debug:
    msg: >-
      mount-enforcer {{ _mount_enforcer_wanted_version }} would be installed.
      Only then can this node check its settings and its policy.
  changed_when: true
  when: ansible_check_mode

- name: Install the package
  when: not ansible_check_mode
  vars:
    _mount_enforcer_copy: /var/cache/{{ mount_enforcer_package | basename }}
  block:
    - name: Bring the file
      ansible.builtin.copy:
        src: "{{ mount_enforcer_package }}"
        dest: "{{ _mount_enforcer_copy }}"
        mode: "0644"
      diff: false
      when: mount_enforcer_package | length > 0

    - name: Install with apt
      ansible.builtin.apt:
        deb: "{{ _mount_enforcer_copy if mount_enforcer_package else omit }}"
        name: "{{ omit if mount_enforcer_package else ['mount-enforcer', mount_enforcer_version] | select | join('=') }}"
        update_cache: true
      when: _mount_enforcer_has_apt

    - name: Install the RPM
      ansible.builtin.package:
        name: >-
          {{ _mount_enforcer_copy if mount_enforcer_package
             else ['mount-enforcer', mount_enforcer_version] | select | join('-') }}
        state: present
        disable_gpg_check: "{{ mount_enforcer_unsigned }}"
      when: not _mount_enforcer_has_apt

    - name: Delete the file
      ansible.builtin.file:
        path: "{{ _mount_enforcer_copy }}"
        state: absent
      when: mount_enforcer_package | length > 0
