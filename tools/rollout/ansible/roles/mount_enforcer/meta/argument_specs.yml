# SPDX-License-Identifier: GPL-2.0-or-later
---
# tasks/values.yml checks the types. Ansible's own check converts nothing for the role, and refuses empty values.
# Older versions also refuse a !vault that has no_log or another type than str.
argument_specs:
  main:
    short_description: Install, set up, upgrade or remove mount-enforcer with etcd
    options:
      mount_enforcer_state:
        description: Whether the nodes have mount-enforcer, as present or absent.
        type: raw
        default: present
      mount_enforcer_purge:
        description: Whether a removal also deletes the settings, the state and the audit log.
        type: raw
        default: false
      mount_enforcer_package:
        description: A deb or RPM on the controller, under its original name. If empty, the nodes' repositories have it.
        type: raw
        default: ""
      mount_enforcer_version:
        description: The version to take from the repositories. If empty, an installed package is not upgraded.
        type: raw
        default: ""
      mount_enforcer_unsigned:
        description: Whether an RPM is installed without a check of signatures.
        type: raw
        default: false
      mount_enforcer_wait:
        description: Seconds in which an upgraded node must be healthy.
        type: raw
        default: 180
      mount_enforcer_cluster:
        description: The name of the cluster.
        type: raw
        default: ""
      mount_enforcer_founder:
        description: The host that creates the cluster, if no host of the play has ever joined one.
        type: raw
        default: ""
      mount_enforcer_etcd:
        description: The URLs of all members of etcd.
        type: raw
        default: []
      mount_enforcer_ca:
        description: The authorities that sign etcd's certificates, as PEM text.
        type: raw
        default: ""
      mount_enforcer_cert:
        description: The node's client certificate, as PEM text.
        type: raw
        default: ""
      mount_enforcer_key:
        description: The private key of that certificate, as PEM text.
        type: raw
        default: ""
      mount_enforcer_username:
        description: The user of etcd.
        type: raw
        default: ""
      mount_enforcer_password:
        description: The password of that user.
        type: raw
        default: ""
      mount_enforcer_settings:
        description: The sections of enforcer.toml. Unless it is empty, the role writes that whole file.
        type: raw
        default: {}
      mount_enforcer_policy:
        description: Files NN-name.toml and templates NN-name.toml.j2 on the controller. If empty, the set-up writes one.
        type: raw
        default: []
      mount_enforcer_enforce:
        description: If empty, a new node enforces. If false, it begins with a trial. True ends a trial, and nothing takes a node back to one.
        type: raw
        default: ""
      mount_enforcer_exempt:
        description: The disks that all nodes write by design, for the first set-up of a node without mount_enforcer_policy.
        type: raw
        default: []
      mount_enforcer_add_luns:
        description: >-
          Whether shared LUNs without a rule get a generated one, which the policy of set-up does not need.
          It has no effect with mount_enforcer_policy.
        type: raw
        default: false
      mount_enforcer_fstab:
        description: Whether to list the lines of fstab and crypttab that cannot wait for a lease.
        type: raw
        default: false
      mount_enforcer_hold:
        description: Whether to end a setup --no-hold, and to fail unless the hold covers every stack. False does not switch the hold off.
        type: raw
        default: false
