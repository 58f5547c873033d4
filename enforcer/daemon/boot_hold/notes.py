# SPDX-License-Identifier: GPL-2.0-or-later
"""Makes the note of the lines that need a lease (``boot/fstab/note.py``)."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from enforcer.boot.fstab import note
from enforcer.boot.fstab.boot import NextBoot, is_remote
from enforcer.boot.fstab.check import needed_by_files, needs_lease
from enforcer.boot.fstab.layers import VOLUME, HeldLayer, LayersByDevice
from enforcer.boot.fstab.note import LEASED, LOCAL, MANAGED, BootNote
from enforcer.boot.fstab.tables import BootLine, Dependency, dependents
from enforcer.boot.hold.lines import has_lost_its_disks
from enforcer.boot.hold.survey import HoldSurvey
from enforcer.cluster.pacemaker.named_devices import volume_at
from enforcer.daemon.boot_hold.services import ServiceUsage
from enforcer.policy.engine import decide_guard
from enforcer.policy.rules import Policy, can_refuse

if TYPE_CHECKING:
    from enforcer.cluster.pacemaker.pacemaker_configuration import ManagedResource


class BootPolicies(NamedTuple):
    """The policy in force, that of the next start if its files differ, and the digests of those files."""

    judged: Sequence[Policy]
    digests: Mapping[str, str]


class BootNoteFacts(NamedTuple):
    """The inputs of a note, apart from the lines and the devices."""

    policies: BootPolicies
    services: ServiceUsage
    pacemaker: bool
    resources: Sequence[ManagedResource] | None  # None until Pacemaker has answered


def build_note(
    survey: HoldSurvey, boot: NextBoot, held: LayersByDevice, facts: BootNoteFacts, before: BootNote
) -> BootNote:
    """Build the note. Raises OSError.

    ``boot`` has the lines as they are written, and ``held`` their held layers.
    """
    disks: dict[str, str] = {}
    for line in (line for line in boot.lines if line.disk):
        need = _line_need(line, survey, held.get(line.disk, ()), facts, before)
        if need and disks.get(line.disk, LOCAL) == LOCAL:
            disks[line.disk] = need
    # The gate would refuse such a line that early. So it waits all the same, and its stack stays held.
    leased = dependents((x for x in boot.lines if disks.get(x.disk, LOCAL) != LOCAL), boot.lines, Dependency.FOLLOWS)
    late, used_early = {line.target for line in leased}, facts.services.used_early
    needed = {target: unit for target, unit in used_early.items() if target not in late}
    needed |= {**facts.services.needed, **needed_by_files(survey.root, boot)}
    refuses = any(map(can_refuse, facts.policies.judged))
    made = BootNote(
        disks, needed, facts.services.users, {}, facts.policies.digests, refuses, facts.pacemaker, used_early
    )
    obstacles = note.obstacles(boot.lines, made, sys.prefix)
    units = {
        line.target: (line.source, line.fstype, "nofail" if boot.starter(line) else "noauto")
        for line in boot.lines
        if boot.is_unit(line) and line.fields[0].endswith(".mount") and disks.get(line.disk) == LEASED
        if any(not layer.is_plain for layer in held.get(line.disk, ())) and not obstacles[line]
        if is_remote(line) or not boot.starter(line)
    }
    made = made._replace(units=units)
    return made._replace(needed={**_unlocked_early(survey, boot, made), **needed})


def _line_need(
    line: BootLine, survey: HoldSurvey, layers: Sequence[HeldLayer], facts: BootNoteFacts, before: BootNote
) -> str:
    """Classify one line as local, leased or managed.

    An absent disk keeps its last class, except "local" under another policy.
    """
    device, old = survey.finder.find(line.disk), before.disks.get(line.disk, "")
    if any(not layer.is_plain for layer in layers):
        is_leased = True
    elif device and not (has_lost_its_disks(device) and old in (LEASED, MANAGED)):
        seen = survey.devices[device.dev]
        is_leased = any(needs_lease(policy, decide_guard(policy, *seen), line) for policy in facts.policies.judged)
        if seen.facts.may_prove_private and not (is_leased or seen.device.system):
            return old  # it may have replaced a private disk, whose claim it then gets
    elif old in (LEASED, MANAGED):
        is_leased = True
    else:
        return old if before.policy == facts.policies.digests else ""
    if not is_leased or not facts.pacemaker:
        return LEASED if is_leased else LOCAL
    if facts.resources is None:
        return MANAGED if old == MANAGED else LEASED
    if any(_resource_uses_line(resource, line, survey, layers) for resource in facts.resources):
        return MANAGED
    return MANAGED if old == MANAGED and not (device or layers) else LEASED


def _resource_uses_line(
    resource: ManagedResource, line: BootLine, survey: HoldSurvey, layers: Sequence[HeldLayer]
) -> bool:
    """Return True if a Pacemaker resource names the device of a line, or a layer below it."""
    device = survey.finder.find(line.disk)
    stack = [
        survey.devices[dev].device for dev in ((device.dev, *device.below) if device else ()) if dev in survey.devices
    ]
    volumes = {"/".join(volume_at(line.disk)), *(layer.name for layer in layers if layer.kind == VOLUME)}
    volumes |= {alias[3:] for each in stack for alias in each.aliases if alias.startswith("lv:")}
    named = {*resource.volumes, *("/".join(volume_at(path)) for path in resource.devices)} - {"/"}
    groups = () if resource.moves_by_volume and resource.volumes else resource.volume_groups
    if named & volumes or any(volume.partition("/")[0] in groups for volume in volumes):
        return True
    paths = {line.disk, line.target, *(layer.name for layer in layers)}
    return any(path in paths or survey.finder.find(path) in stack for path in resource.devices)


def _unlocked_early(survey: HoldSurvey, boot: NextBoot, made: BootNote) -> dict[str, str]:
    """Name the encrypted devices below the system and the lines that cannot wait, which may have only their UUID."""
    obstacles = note.obstacles(boot.lines, made, sys.prefix)
    early: Iterable[BootLine] = (
        x for x in boot.lines if obstacles[x] or (boot.is_unit(x) and x.target not in made.units)
    )
    below = dict.fromkeys(survey.exempt, "the system")
    for line in (line for line in early if line.disk and boot.starter(line)):
        if device := survey.finder.find(line.disk):
            below |= dict.fromkeys((device.dev, *device.below), boot.place(line))
    opened = ((line, survey.finder.find(line.target)) for line in boot.lines if line.unlocks and not obstacles[line])
    return {line.target: below[device.dev] for line, device in opened if device and device.dev in below}
