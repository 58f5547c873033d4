# SPDX-License-Identifier: GPL-2.0-or-later
"""Trial load of the real object for ``enforcer doctor``, ``setup`` and ``selftest``.

The daemon does not use this, because its own load is its trial.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from enforcer.kernel import prerequisites, program, protection
from enforcer.kernel.libbpf import KernelError
from enforcer.kernel.prerequisites import Prerequisite
from enforcer.util.errors import Hint, PrerequisiteMissing

NAME = "trial load"
GAP_REMEDY = "do not unmount it while enforcerd runs; Linux 6.8 and newer protect it"
_LSM_PROGRAMS = "LSM programs can be loaded"
# The other prerequisites matter only once the programs are attached.
_NEEDED = ("privileges", "BTF", "kfuncs", "traced functions", "hooks", _LSM_PROGRAMS, "lockdown", "compiled programs")


def check(found: Sequence[Prerequisite]) -> list[Prerequisite]:
    """Check that the kernel accepts the object.

    If a prerequisite in ``found`` prevents the trial, the result names it.
    """
    for item in found:
        if item.name in _NEEDED and not item.ok:
            why = "only root can load the programs" if item.privilege else item.sentence
            return [Prerequisite(NAME, False, f"not tried: {why}", f'fix "{item.name}" first', item.privilege)]
    if not any(item.name == _LSM_PROGRAMS for item in found):
        return []
    try:
        with ThreadPoolExecutor(1) as thread:  # in the main thread, libbpf's log callback would swallow a Ctrl-C
            thread.submit(program.try_load, program.object_path()).result()
    except KernelError as error:
        return [Prerequisite(NAME, False, str(error), error.hint or "install mount-enforcer again")]
    return [Prerequisite(NAME, True, "the kernel accepts the programs; none was attached")]


def require_able_machine(*, loaded: bool) -> None:
    """Raise PrerequisiteMissing for the first prerequisite that ``enforcer doctor`` would show as missing.

    ``loaded`` means that a daemon has loaded the gate, which saves the trial.
    """
    found = prerequisites.check()
    for item in (*found, *([] if loaded else check(found))):
        if not item.ok:
            message = f"this machine cannot enforce: {item.sentence}"
            raise PrerequisiteMissing(message, hint=f"{item.remedy}; to see all that it lacks: {Hint.DOCTOR}")


def protection_gaps(found: Sequence[Prerequisite]) -> list[str]:
    """List the protections that the gate would lack, if the trial in ``found`` has passed.

    Raises KernelError.
    """
    passed = any(item.name == NAME and item.ok for item in found)
    return [gap] if passed and (gap := protection.describe_gap(program.object_path())) else []
