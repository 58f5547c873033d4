# SPDX-License-Identifier: GPL-2.0-or-later
"""Brings each held stack back at boot on the node that has used it last, and tells who holds the parts of a volume."""
