# SPDX-License-Identifier: GPL-2.0-or-later
"""The administrator's policy: files, rules and decisions. It imports the model only."""
