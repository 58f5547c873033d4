# SPDX-License-Identifier: GPL-2.0-or-later
"""Stacks that ran without a lease while another node had one: finding them, and telling how to stop them."""
