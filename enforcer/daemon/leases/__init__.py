# SPDX-License-Identifier: GPL-2.0-or-later
"""The leases that this node holds, and its session in the store."""
