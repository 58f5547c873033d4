# SPDX-License-Identifier: GPL-2.0-or-later
"""Orders of events that are written by hand."""
