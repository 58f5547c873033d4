# SPDX-License-Identifier: GPL-2.0-or-later
"""Sends requests to the API server, with the node's credentials."""
