# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the guard's table in the kernel in step with devices and leases."""
