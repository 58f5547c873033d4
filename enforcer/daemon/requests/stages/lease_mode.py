# SPDX-License-Identifier: GPL-2.0-or-later
"""The stage that chooses the mode of a request's lease: exclusive, or shared with other nodes.

A lease is shared if a cluster filesystem keeps the nodes apart. The superblock shows which filesystem it is,
``policy/modes.py`` which mode follows, and the filesystem's cluster stack whether it can be trusted now.

A cluster filesystem whose stack is down is not mounted exclusively instead: its driver would refuse, or hang.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial

from enforcer.cluster.filesystems.dlm import Dlm
from enforcer.cluster.filesystems.o2cb import O2cb
from enforcer.cluster.filesystems.stacks import ClusterStack
from enforcer.daemon.leases.grant.sharing import LeaseTerms
from enforcer.daemon.requests import callers
from enforcer.daemon.requests.mount_options import read_options
from enforcer.daemon.requests.request import GO_ON, Request
from enforcer.kernel import abi
from enforcer.kernel.tables import Tables
from enforcer.model.disks.resource import Mode, UseKind
from enforcer.model.intent import Source, Verdict
from enforcer.model.request_clock import step
from enforcer.policy import modes
from enforcer.storage.commands.transient_errors import retry_until_ready
from enforcer.storage.disk_access import DiskAccess, WaitPolicy
from enforcer.storage.filesystems import clusterfs
from enforcer.storage.filesystems.mountdata import parse_options
from enforcer.util.errors import EnforcerError

SUPERBLOCK = WaitPolicy(4.0, step="the superblock of {}")
NR_MOUNT = 165


class LeaseModeStage:
    """Chooses the lease mode from superblocks and cluster stacks. It caches nothing."""

    def __init__(self, tables: Tables, disks: DiskAccess, stacks: Mapping[str, ClusterStack] | None = None) -> None:
        self._tables, self._disks = tables, disks
        self._stacks = stacks or {modes.DLM: Dlm(), "pcmk": Dlm(), modes.O2CB: O2cb()}

    async def choose(self, request: Request) -> Verdict | None:
        """Record the mode in the request, or refuse if it is unknown or the stack is unhealthy."""
        entry, found, program = request.entry, request.resolved, request.caller.exe
        counted = int(entry.op is abi.Op.FILE_OPEN)
        request.terms = LeaseTerms(Mode.EX, counted)
        fstype = found.fstype.partition(".")[0]
        if found.dev is None or not modes.may_be_shared_use(request.kind, fstype, program):
            return GO_ON
        if request.kind is UseKind.WRITE_OPEN and not callers.runs_program(entry.tid, program):
            return GO_ON  # another program that a container calls so
        try:
            read = partial(clusterfs.read_cluster_fs, self._disks, found.dev)
            cluster_fs = await retry_until_ready(partial(self._disks.ask, SUPERBLOCK, found.dev, read))
        except TimeoutError:
            return request.refuse(Source.CLUSTER, "its superblock could not be read in time")
        except (OSError, EnforcerError) as error:
            reason = os.strerror(error.errno) if isinstance(error, OSError) and error.errno else str(error)
            return request.refuse(Source.CLUSTER, f"its superblock could not be read: {reason}")
        if (
            cluster_fs is None
            or modes.lease_mode_of(request.kind, fstype, cluster_fs, self._options(request), program) is Mode.EX
        ):
            return GO_ON
        stack = self._stacks.get(cluster_fs.stack)
        if stack is None:
            reason = f"{cluster_fs.fstype}: nothing is known of the cluster stack {cluster_fs.stack!r}"
            return request.refuse(Source.CLUSTER, reason)
        step(("the cluster stack {}", cluster_fs.stack))
        state = await stack.state(cluster_fs.cluster)
        if state.problem:
            named = cluster_fs.table or cluster_fs.cluster
            return request.refuse(Source.CLUSTER, f"{cluster_fs.fstype} {named}: {state.problem}", state.remedy)
        request.terms = LeaseTerms(Mode.CW, counted)
        return GO_ON

    def _options(self, request: Request) -> Mapping[bytes, bytes] | None:
        """Return the options of the mount, or None if they are unknown."""
        entry = request.entry
        if entry.op is abi.Op.SB_ALLOC and entry.syscall_nr == NR_MOUNT:
            return None  # not the mount that sb_mount has asked for, so nobody has reported its options
        options = read_options(entry, self._tables)
        return dict(parse_options(options)) if options is not None else None
