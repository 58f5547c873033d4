# SPDX-License-Identifier: GPL-2.0-or-later
"""Mutants about the grant, the release and the takeover of leases."""
