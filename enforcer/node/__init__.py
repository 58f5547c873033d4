# SPDX-License-Identifier: GPL-2.0-or-later
"""The state that the daemon, the keeper and the revoker of one node share."""
