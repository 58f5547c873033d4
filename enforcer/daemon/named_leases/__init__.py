# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases for names: ``enforcer lease``."""
