# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads superblocks, journals and mount options."""
