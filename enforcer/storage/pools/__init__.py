# SPDX-License-Identifier: GPL-2.0-or-later
"""Readers for md and ZFS: the labels on their members, and what runs on this node."""
