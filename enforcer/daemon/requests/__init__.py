# SPDX-License-Identifier: GPL-2.0-or-later
"""A request of the gate, and the judge that puts it before the stages."""
