# SPDX-License-Identifier: GPL-2.0-or-later
"""The findings of this node and of its cluster, and the state that it publishes."""
