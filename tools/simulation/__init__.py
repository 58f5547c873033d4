# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs real daemons and keepers in one process, in virtual time, under seeded faults. See docs/verification.md."""
