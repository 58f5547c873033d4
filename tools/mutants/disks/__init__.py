# SPDX-License-Identifier: GPL-2.0-or-later
"""Mutants about disks, paths, pools, volumes and reservations."""
