# SPDX-License-Identifier: GPL-2.0-or-later
---
galaxy_info:
  role_name: mount_enforcer
  namespace: mount_enforcer
  author: mount-enforcer
  description: Installs, sets up, upgrades and removes mount-enforcer with etcd
  license: GPL-2.0-or-later
  min_ansible_version: "2.14"
dependencies: []
