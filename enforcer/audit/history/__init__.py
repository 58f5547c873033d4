# SPDX-License-Identifier: GPL-2.0-or-later
"""Analyses whole audit logs: refusals, holders of leases, and the verdicts of another policy."""
