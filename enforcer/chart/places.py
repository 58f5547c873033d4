# SPDX-License-Identifier: GPL-2.0-or-later
"""The paths that image, pod and host agree on. A tree is one build, with its own Python and C libraries."""

from __future__ import annotations

HOME = "/opt/mount-enforcer-chart"  # the trees, in the image and on the host; the packages' scripts name it too
CURRENT = f"{HOME}/current"  # a link to one tree. While it is there, the node is the chart's
RUN = "/run/enforcer-chart"
# Within a tree:
LIBRARIES = "lib/carried"
LOADER = f"{LIBRARIES}/ld.so"
PYTHON = "bin/python3"  # a link with the tree's full name, so that a process keeps to its tree when CURRENT changes
INTERPRETER = "bin/python"
