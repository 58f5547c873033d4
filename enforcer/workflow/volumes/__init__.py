# SPDX-License-Identifier: GPL-2.0-or-later
"""LVM volume groups that are active on several nodes: their metadata, their maps, and hand-overs (docs/volumes.md)."""
