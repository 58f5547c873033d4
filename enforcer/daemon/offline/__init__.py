# SPDX-License-Identifier: GPL-2.0-or-later
"""Undoes what a daemon has left in the kernel, at the storage and in the store, while none runs."""
