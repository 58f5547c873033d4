# SPDX-License-Identifier: GPL-2.0-or-later
"""The control socket and its stream of events."""
