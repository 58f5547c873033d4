# SPDX-License-Identifier: GPL-2.0-or-later
"""Knows what is mounted on this node and on the others."""
