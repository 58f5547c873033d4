# SPDX-License-Identifier: GPL-2.0-or-later
"""Reserves LUNs at the storage, so that the storage itself refuses a node that has lost its lease."""
