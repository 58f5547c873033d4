# SPDX-License-Identifier: GPL-2.0-or-later
"""Pure functions that derive findings from this node's status and the other nodes' states.

See ``model/findings.py``.
"""
