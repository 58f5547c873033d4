# SPDX-License-Identifier: GPL-2.0-or-later
"""Load the policy that the settings name, and configure the kernel's gate for it."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from enforcer.daemon.config import last_policy
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.policy import parse
from enforcer.policy.engine import kernel_fstypes
from enforcer.policy.parse import PolicyErrors
from enforcer.policy.rules import Policy, as_audit_only
from enforcer.settings import Settings


def load_policy(settings: Settings, generation: int, *, audit_only: bool) -> Policy:
    """Read the policy files. ``audit_only`` turns every enforcing rule and default into a watching one.

    Raises BadConfiguration.
    """
    policy = parse.load(settings.paths.policy_dirs, generation=generation)
    return as_audit_only(policy) if audit_only else policy


def load_first_policy(settings: Settings, *, given: bool) -> tuple[Policy, Mapping[str, bytes] | PolicyErrors]:
    """Read the policy for a start.

    It returns the policy with its files, or else the last one that loaded, with the errors in the files. With
    ``given``, the command line names the policy, so no other may take its place. Raises PolicyErrors.
    """
    contents, problems = parse.read(settings.paths.policy_dirs)
    try:
        return parse.from_contents(contents, problems, generation=1), contents
    except PolicyErrors as error:
        if given or (last := last_policy.load(settings)) is None:
            raise
        return last, error


def nodev_types() -> set[str]:
    """Filesystem types that need no device, as the running kernel lists them (/proc/filesystems)."""
    return {
        line.split("\t")[1].strip()
        for line in Path("/proc/filesystems").read_text().splitlines()
        if line.startswith("nodev")
    }


def configure_fstypes(policy: Policy, tables: Tables) -> None:
    """Configure which filesystem types the gate passes, and which it asks about."""
    wanted = kernel_fstypes(policy, nodev_types())
    for name in tables.fstype_names() - set(wanted):
        tables.set_fstype(name, None)
    for name, handling in wanted.items():
        tables.set_fstype(name, abi.FsHandling(int(handling)))
    asked = any(int(handling) != abi.FsHandling.PASS for handling in wanted.values())
    tables.configure(types_asked=int(asked), umounts_asked=int(bool(policy.index.umounts)))
