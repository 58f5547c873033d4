# SPDX-License-Identifier: GPL-2.0-or-later
"""The SELinux check of ``doctor``: confined callers must be able to ask the daemon."""

from __future__ import annotations

import os
import re
from pathlib import Path

from enforcer.linux import mountinfo, selinux
from enforcer.linux.switch import start_advice
from enforcer.util.escape import from_bytes

NAME = "SELinux label"
_REMEDY = "if its journal then says that the label failed, allow it in the SELinux policy"


def finding(run_dir: Path, mounts: Path = mountinfo.OWN) -> tuple[bool, str, str] | None:
    """Check the upcall mount's label, and return the result, a message and the remedy.

    The result is True if all is in order. It returns None on a machine without an SELinux policy.
    """
    policy = selinux.loaded_policy()
    if policy is None:
        return None
    from enforcer.kernel.abi import SERVED, UPCALL

    mode = f"SELinux is {'enforcing' if policy.enforcing else 'permissive'}"
    where = run_dir.resolve() / UPCALL
    places = (os.fsencode(where / SERVED), os.fsencode(where))  # the second: a daemon of the first version
    found = [mount for mount in mountinfo.read(mounts) if mount.target in places and mount.fstype == b"fuse"]
    if not found:
        return True, f"{mode}; enforcerd labels its upcall mount when it starts", ""
    if label := re.search(rb'(?:^|,)context=("[^"]*"|[^,]*)', found[-1].options):
        return True, f"{mode}, and the upcall mount is {from_bytes(label[1])}", ""
    harm = f"some confined callers {'are' if policy.enforcing else 'would be'} refused free disks"
    restart = start_advice(usual="systemctl restart enforcerd")
    return not policy.enforcing, f"{mode}, and the upcall mount has no label: {harm}", f"{restart}; {_REMEDY}"
