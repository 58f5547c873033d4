# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the pods and volumes behind a request, and writes their Events."""
