# SPDX-License-Identifier: GPL-2.0-or-later
"""Loads and reloads the settings and the policy."""
