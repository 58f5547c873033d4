# SPDX-License-Identifier: GPL-2.0-or-later
"""A SAN of three guests: an array with LIO and nvmet, and two nodes with open-iscsi, multipathd and nvme-cli.

The way in is ``San`` in cluster.py. Nothing is imported here: the array's guest imports target.py.
"""
