# SPDX-License-Identifier: GPL-2.0-or-later
"""The servers that tests start: etcd, sanlock, Pacemaker and an iSCSI target."""
