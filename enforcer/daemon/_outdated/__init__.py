# SPDX-License-Identifier: GPL-2.0-or-later
"""The feature that keeps an outdated stack from new uses."""
