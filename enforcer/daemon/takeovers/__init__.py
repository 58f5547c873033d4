# SPDX-License-Identifier: GPL-2.0-or-later
"""Stops the uses of leases that another node has taken over."""
