# SPDX-License-Identifier: GPL-2.0-or-later
"""What people see, in the real programs that show it. The recorded day is that of the unit tests."""
