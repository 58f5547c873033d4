# SPDX-License-Identifier: GPL-2.0-or-later
"""Checks whether this node could take over the disks that other nodes hold."""
