# SPDX-License-Identifier: GPL-2.0-or-later
"""The promises that each run must keep."""
