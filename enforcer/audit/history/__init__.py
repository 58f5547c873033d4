# SPDX-License-Identifier: GPL-2.0-or-later
"""Answers from whole audit logs: what was stopped, who held what, what another policy would have said."""
