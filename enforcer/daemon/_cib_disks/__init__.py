# SPDX-License-Identifier: GPL-2.0-or-later
"""The finding about disks that Pacemaker's resources use, and that no rule names."""
