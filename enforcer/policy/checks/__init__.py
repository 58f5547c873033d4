# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds errors in a policy, and runs its test cases."""
