# SPDX-License-Identifier: GPL-2.0-or-later
"""The names of the events for subscribers (docs/events.md), and which event ends which."""

from __future__ import annotations

from typing import Final

MOUNTED: Final = "mounted"
GONE: Final = "gone"
LEASE_TAKEN: Final = "lease-taken"
LEASE_GONE: Final = "lease-gone"
NODE_FENCED: Final = "node-fenced"
TAKEN_OVER: Final = "taken-over"
LIVE: Final = "live"  # all current uses were sent; the events that follow are sent as they happen
TOO_SLOW: Final = "too-slow"  # the last event on this connection

ENDED_BY: Final = {MOUNTED: GONE, LEASE_TAKEN: LEASE_GONE}
