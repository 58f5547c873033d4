# SPDX-License-Identifier: GPL-2.0-or-later
"""Publishes this node's disks, and compares them with those of other nodes."""
