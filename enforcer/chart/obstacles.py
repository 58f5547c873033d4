# SPDX-License-Identifier: GPL-2.0-or-later
"""The reasons for which the chart installs nothing on a node.

The checks change nothing.
"""

from __future__ import annotations

import os
from pathlib import Path

from enforcer.boot.generator import ungated
from enforcer.chart import places, system_files
from enforcer.install import layout, units
from enforcer.install.node import InstallRoot
from enforcer.kernel import prerequisites, trial

_FOREIGN_FILES = ("/usr/sbin/enforcer", f"{layout.UNITS}/enforcerd.service", f"{system_files.UNITS}/enforcerd.service")


def other_installation(root: InstallRoot) -> str:
    """Return a file of the package, of pip or of ``make install``, or "".

    It is valid only on a node that is not the chart's.
    """
    return next((path for path in _FOREIGN_FILES if os.path.lexists(root.at(path))), "")


def system_obstacle() -> str:
    """Return why this boot of this machine cannot enforce, or "".

    Raises EnforcerError, OSError.
    """
    if not units.has_systemd():
        return "it does not run systemd"
    if ungated.switch_in(os.fsdecode(Path("/proc/cmdline").read_bytes()).split()) == "enforcer=off":
        return "it has booted with enforcer=off"
    home = next(path for path in (Path(places.HOME), *Path(places.HOME).parents) if path.exists())
    if os.statvfs(home).f_flag & (os.ST_RDONLY | os.ST_NOEXEC):
        return f"{home} is read-only, or mounted with noexec"
    if os.statvfs("/etc").f_flag & os.ST_RDONLY:
        return "/etc is read-only"
    return _describe_unmet(prerequisites.check())


def verifier_obstacle() -> str:
    """Return why the kernel refuses the programs of this tree, or "".

    Raises EnforcerError.
    """
    return _describe_unmet(trial.check(prerequisites.check()))


def _describe_unmet(found: list[prerequisites.Prerequisite]) -> str:
    return "; ".join(f"{item.sentence} ({item.remedy})" for item in found if not item.ok)
