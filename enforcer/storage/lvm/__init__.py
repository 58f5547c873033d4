# SPDX-License-Identifier: GPL-2.0-or-later
"""LVM as its disks and its maps show it. No program of LVM is run for that."""
