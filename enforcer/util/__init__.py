# SPDX-License-Identifier: GPL-2.0-or-later
"""Small helpers that know nothing of disks: errors, time, text and arguments."""
