# SPDX-License-Identifier: GPL-2.0-or-later
"""Follows the devices that come and go."""
