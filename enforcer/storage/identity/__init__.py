# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the name by which all nodes know a disk."""
