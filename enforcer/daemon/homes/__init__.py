# SPDX-License-Identifier: GPL-2.0-or-later
"""Starts each held stack at boot on its home node, and reports who holds the parts of a volume."""
