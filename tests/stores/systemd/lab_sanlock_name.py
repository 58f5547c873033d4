# SPDX-License-Identifier: GPL-2.0-or-later
"""Starts of sanlock's unit with its drop-in, played under a systemd of its own (``lab_systemd``)."""

import subprocess
from pathlib import Path

from enforcer.install import _sanlock_name

UUIDS = ("7c9e6679-7425-40de-944b-e07fc1f90ae7", "16fd2706-8baf-433b-82eb-8c7fada847da")
_PLACEHOLDER = "03000200-0400-0500-0006-000700080009"


def _sh(command):
    return subprocess.check_output(command, shell=True, text=True)


def names(where):
    """Tell sanlock's name on a machine, on its clone, and twice on one without an identity."""
    drop_in = where / "units/sanlock.service.d/name.conf"
    drop_in.parent.mkdir()
    drop_in.write_text("\n".join(_sanlock_name.drop_in(_sh("systemctl cat sanlock"))))
    _sh("mount -t tmpfs none /var/log && mount -t tmpfs none /sys/class && mkdir -p /sys/class/dmi/id")
    found = []
    for uuid in (*UUIDS, _PLACEHOLDER, _PLACEHOLDER):
        Path("/sys/class/dmi/id/product_uuid").write_text(uuid)
        _sh("systemctl daemon-reload && systemctl restart sanlock")
        found.append(_sh("until sanlock client status 2>/dev/null | grep '^daemon '; do sleep 0.05; done").split()[1])
    return found
