# SPDX-License-Identifier: GPL-2.0-or-later
"""Sends requests to the members of an etcd cluster."""
