# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps persistent reservations in step with leases, and evicts lost nodes."""
