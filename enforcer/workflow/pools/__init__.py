# SPDX-License-Identifier: GPL-2.0-or-later
"""The leases of md arrays and ZFS pools, from the request that takes them to the look that lets them go."""
