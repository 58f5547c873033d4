# SPDX-License-Identifier: GPL-2.0-or-later
"""Rare events and drills in a quiet cluster."""
