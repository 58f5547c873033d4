# SPDX-License-Identifier: GPL-2.0-or-later
"""The proof that a disk without a rule is private, and so needs no lease."""
