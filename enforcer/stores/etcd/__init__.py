# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases, sessions and conflicts in etcd: its client, its records, and who may log in."""
