# SPDX-License-Identifier: GPL-2.0-or-later
"""Python interface to the BPF programs: shared layout, loading, pinning, tables, events, upcall."""
