# SPDX-License-Identifier: GPL-2.0-or-later
"""Chaos on the SAN: faults of paths, crossed with those of daemons and store. The array's record is the judge."""
