# SPDX-License-Identifier: GPL-2.0-or-later
"""The fence agent fence_enforcer, for Pacemaker."""
