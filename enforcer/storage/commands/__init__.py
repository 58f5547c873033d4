# SPDX-License-Identifier: GPL-2.0-or-later
"""Commands to SCSI disks and NVMe namespaces, and the meaning of their answers."""
