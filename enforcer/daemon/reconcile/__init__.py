# SPDX-License-Identifier: GPL-2.0-or-later
"""The rounds in which the daemon compares its uses with the store, and publishes its state."""
