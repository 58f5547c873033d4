# SPDX-License-Identifier: GPL-2.0-or-later
"""Labels and taints Nodes, and decides whether a node is gone."""
