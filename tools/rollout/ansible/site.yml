# SPDX-License-Identifier: GPL-2.0-or-later
---
- name: Protect the shared disks
  hosts: san
  become: true
  gather_facts: false
  roles:
    - role: mount_enforcer
