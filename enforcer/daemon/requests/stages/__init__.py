# SPDX-License-Identifier: GPL-2.0-or-later
"""The stages that judge requests for any kind of device."""
