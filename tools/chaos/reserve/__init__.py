# SPDX-License-Identifier: GPL-2.0-or-later
"""Chaos with reservations: holders are deposed while they write. The array's record is the judge."""
