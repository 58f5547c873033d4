# SPDX-License-Identifier: GPL-2.0-or-later
"""Undoes what the daemon has done to the storage. It needs neither the daemon nor the lease store."""
