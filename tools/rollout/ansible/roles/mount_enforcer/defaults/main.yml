# SPDX-License-Identifier: GPL-2.0-or-later
---
# meta/argument_specs.yml describes each variable.
mount_enforcer_state: present
mount_enforcer_purge: false

mount_enforcer_package: ""
mount_enforcer_version: ""
mount_enforcer_unsigned: false
mount_enforcer_wait: 180

mount_enforcer_cluster: ""
mount_enforcer_founder: ""
mount_enforcer_etcd: []
mount_enforcer_ca: ""
mount_enforcer_cert: ""
mount_enforcer_key: ""
mount_enforcer_username: ""
mount_enforcer_password: ""

mount_enforcer_settings: {}
mount_enforcer_policy: []
mount_enforcer_enforce: ""
mount_enforcer_exempt: []
mount_enforcer_add_luns: false
mount_enforcer_fstab: false
mount_enforcer_hold: false
