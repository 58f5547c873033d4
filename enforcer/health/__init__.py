# SPDX-License-Identifier: GPL-2.0-or-later
"""Pure functions that make findings (``model/findings.py``) of this node's status and of the other nodes' states."""
