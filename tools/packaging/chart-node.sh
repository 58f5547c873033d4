# SPDX-License-Identifier: GPL-2.0-or-later
# Goes into the scripts of both packages. The chart's units in /etc would hide those of the package.
if [ -L "${DPKG_ROOT:-}/opt/mount-enforcer-chart/current" ]; then
    echo "mount-enforcer: the Helm chart has installed it on this node" >&2
    echo "  hint: to use the package instead, first remove it by the chart's value removeFrom" >&2
    echo "        (/opt/mount-enforcer-chart/current/share/doc/mount-enforcer/docs/helm.md)" >&2
    exit 1
fi
