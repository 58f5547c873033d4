# SPDX-License-Identifier: GPL-2.0-or-later
"""The reasons for which the chart installs nothing on a node. Looking for them changes nothing."""

from __future__ import annotations

import os
from pathlib import Path

from enforcer.boot.generator import ungated
from enforcer.chart import places, system_files
from enforcer.install import layout, units
from enforcer.install.node import Root
from enforcer.kernel import prerequisites, trial

_OF_ANOTHER = ("/usr/sbin/enforcer", f"{layout.UNITS}/enforcerd.service", f"{system_files.UNITS}/enforcerd.service")


def other_installation(root: Root) -> str:
    """A file of the package, of pip or of ``make install``, or "". It holds for a node that is not the chart's."""
    return next((path for path in _OF_ANOTHER if os.path.lexists(root.at(path))), "")


def of_system() -> str:
    """Say why this boot of this machine cannot enforce, or return "". Raises EnforcerError, OSError."""
    if not units.has_systemd():
        return "it does not run systemd"
    if ungated.switch_in(os.fsdecode(Path("/proc/cmdline").read_bytes()).split()) == "enforcer=off":
        return "it has booted with enforcer=off"
    home = next(path for path in (Path(places.HOME), *Path(places.HOME).parents) if path.exists())
    if os.statvfs(home).f_flag & (os.ST_RDONLY | os.ST_NOEXEC):
        return f"{home} is read-only, or mounted with noexec"
    if os.statvfs("/etc").f_flag & os.ST_RDONLY:
        return "/etc is read-only"
    return _sentences(prerequisites.check())


def of_verifier() -> str:
    """Say why the kernel refuses the programs of this tree, or return "". Raises EnforcerError."""
    return _sentences(trial.check(prerequisites.check()))


def _sentences(found: list[prerequisites.Prerequisite]) -> str:
    return "; ".join(f"{item.sentence} ({item.remedy})" for item in found if not item.ok)
