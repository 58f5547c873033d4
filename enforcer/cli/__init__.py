# SPDX-License-Identifier: GPL-2.0-or-later
"""The administrator's commands: ``enforcer audit``, ``explain``, ``who``, ``status`` and others."""
