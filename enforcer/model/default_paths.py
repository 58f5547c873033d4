# SPDX-License-Identifier: GPL-2.0-or-later
"""The default paths at which the programs of a node find one another.

These are plain strings, so that a help text can name them without loading what reads or writes there.
"""

AUDIT_LOG = "/var/log/enforcer/audit.jsonl"
CONTROL_SOCKET = "/run/enforcer/control.sock"
SETTINGS_FILE = "/etc/enforcer/enforcer.toml"
#: Paths that hold the system, most informative first: the first reason found for a device is the one that is shown.
SYSTEM_PATHS = ("/", "/usr", "/etc", "/boot", "/boot/efi", "/var")
LEASE_NOTES = "leases.jsonl"  # in run_dir: the exclusive leases that the uses of this boot have had
DETACHED = "detached"  # in run_dir: the sentence that names the disks that a detached node can write to unasked
