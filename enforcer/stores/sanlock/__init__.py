# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases on a shared disk, kept with sanlock."""
