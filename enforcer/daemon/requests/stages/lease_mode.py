# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that chooses in which mode a request needs its lease: exclusive, or shared with other nodes because a
cluster filesystem keeps them apart. The superblock says which filesystem it is, ``policy/modes.py`` which mode follows,
and the filesystem's cluster stack whether it can be trusted now.

A cluster filesystem whose stack is down is not mounted exclusively instead: its driver would refuse, or hang.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial

from enforcer.cluster.filesystems.dlm import Dlm
from enforcer.cluster.filesystems.o2cb import O2cb
from enforcer.cluster.filesystems.stacks import Stack
from enforcer.daemon.leases.grant.sharing import Want
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.mount_options import read_options
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import Mode, UseKind
from enforcer.model.intent import Source, Verdict
from enforcer.model.request_clock import step
from enforcer.policy import modes
from enforcer.storage.commands.not_now import until_ready
from enforcer.storage.disk_access import DiskAccess, Patience
from enforcer.storage.filesystems import clusterfs
from enforcer.storage.filesystems.mountdata import parse_options
from enforcer.util.errors import EnforcerError

SUPERBLOCK = Patience(4.0, step="the superblock of {}")
NR_MOUNT = 165


class LeaseMode:
    """Looks at superblocks and at cluster stacks, and remembers nothing of what it saw."""

    def __init__(self, tables: Tables, disks: DiskAccess, stacks: Mapping[str, Stack] | None = None) -> None:
        self._tables, self._disks = tables, disks
        self._stacks = stacks or {modes.DLM: Dlm(), "pcmk": Dlm(), modes.O2CB: O2cb()}

    async def choose(self, request: Request) -> Verdict | None:
        """Write down the mode, or refuse because it cannot be told or the stack is not well."""
        entry, found, program = request.entry, request.found, request.caller.exe
        counted = int(entry.op is abi.Op.FILE_OPEN)
        request.want = Want(Mode.EX, counted)
        fstype = found.fstype.partition(".")[0]
        if found.dev is None or not modes.is_candidate(request.kind, fstype, program):
            return GO_ON
        if request.kind is UseKind.WRITE_OPEN and not callers.runs(entry.tid, program):
            return GO_ON  # another program that a container calls so
        try:
            read = partial(clusterfs.cluster_fs, self._disks, found.dev)
            shown = await until_ready(partial(self._disks.ask, SUPERBLOCK, found.dev, read))
        except TimeoutError:
            return request.refuse(Source.CLUSTER, "its superblock could not be read in time")
        except (OSError, EnforcerError) as error:
            why = os.strerror(error.errno) if isinstance(error, OSError) and error.errno else str(error)
            return request.refuse(Source.CLUSTER, f"its superblock could not be read: {why}")
        if shown is None or modes.mode_of(request.kind, fstype, shown, self._options(request), program) is Mode.EX:
            return GO_ON
        stack = self._stacks.get(shown.stack)
        if stack is None:
            why = f"{shown.fstype}: nothing is known of the cluster stack {shown.stack!r}"
            return request.refuse(Source.CLUSTER, why)
        step(("the cluster stack {}", shown.stack))
        state = await stack.state(shown.cluster)
        if state.trouble:
            named = shown.table or shown.cluster
            return request.refuse(Source.CLUSTER, f"{shown.fstype} {named}: {state.trouble}", state.remedy)
        request.want = Want(Mode.CW, counted)
        return GO_ON

    def _options(self, request: Request) -> Mapping[bytes, bytes] | None:
        """The options of the mount, None if they cannot be told."""
        entry = request.entry
        if entry.op is abi.Op.SB_ALLOC and entry.syscall_nr == NR_MOUNT:
            return None  # not the mount that sb_mount has asked for, so nobody has told its options
        options = read_options(entry, self._tables)
        return dict(parse_options(options)) if options is not None else None
