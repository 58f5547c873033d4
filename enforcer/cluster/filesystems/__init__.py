# SPDX-License-Identifier: GPL-2.0-or-later
"""Health checks for the lock managers of cluster filesystems on this node."""
