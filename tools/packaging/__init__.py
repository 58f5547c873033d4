# SPDX-License-Identifier: GPL-2.0-or-later
"""The Debian package and the RPM: ``python -m tools.packaging deb|rpm``. They run on the node's own Python."""
