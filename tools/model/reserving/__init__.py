# SPDX-License-Identifier: GPL-2.0-or-later
"""The model of reservations: up to three nodes join, evict and leave one LUN by the product's own rules."""
