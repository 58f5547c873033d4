# SPDX-License-Identifier: GPL-2.0-or-later
"""An umount that first has its blockers stopped by their managers (docs/umount.md).

A plan is made from what ``enforcer.umount.users`` finds. It is carried out only as it was shown. No signal is sent to
anybody.
"""
