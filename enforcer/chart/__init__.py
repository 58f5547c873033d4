# SPDX-License-Identifier: GPL-2.0-or-later
"""The pod of the Helm chart, which installs the daemons on its host (docs/helm.md)."""
