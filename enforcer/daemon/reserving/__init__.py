# SPDX-License-Identifier: GPL-2.0-or-later
"""The verbs that try a LUN's reservations, and that evict a node."""
