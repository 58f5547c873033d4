# SPDX-License-Identifier: GPL-2.0-or-later
"""enforcer-revoker cuts this node off from its leased disks when the session is lost."""
