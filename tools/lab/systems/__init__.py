# SPDX-License-Identifier: GPL-2.0-or-later
"""Whole Debian systems in the lab, and the steps of the manual on them."""
