# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the mounts, processes and exports that use a device."""
