# SPDX-License-Identifier: GPL-2.0-or-later
"""Recognises virtual machines, their managers and their migrations."""
