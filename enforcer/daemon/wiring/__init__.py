# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds the parts of each feature, and connects them."""
