# SPDX-License-Identifier: GPL-2.0-or-later
"""The released path of ``OlderOpens``. The daemon uses ``workflow/_evidence/older_uses.py`` instead."""

from enforcer import keep_released_names

keep_released_names(__name__)
