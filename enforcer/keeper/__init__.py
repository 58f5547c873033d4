# SPDX-License-Identifier: GPL-2.0-or-later
"""enforcer-keeper renews the session, moves the kernel's deadline, and watches the daemon."""
