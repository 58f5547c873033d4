# SPDX-License-Identifier: GPL-2.0-or-later
"""The lease store that another program provides, and the protocol that it speaks."""
