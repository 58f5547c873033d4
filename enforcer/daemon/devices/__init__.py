# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds and classifies the block devices of this node."""
