# SPDX-License-Identifier: GPL-2.0-or-later
"""Run inside a node of the lab: asks the view of that node about a device, once or again and again, in lines of JSON.

``each`` asks about several devices, with commas between them.
``agent`` does what the gate does with a use by the cluster's own agent: exit code 0 only if it vouches for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import time
from dataclasses import asdict
from functools import partial
from pathlib import Path

from enforcer.cluster.pacemaker.pacemaker import PacemakerView
from enforcer.cluster.view import FencingEvent, OpinionKind, ResolvedDevice, UseQuery
from enforcer.daemon.devices.volume_groups import group_of
from enforcer.model.disks.resource import DevNum, ResourceId, UseKind
from enforcer.storage.disk_access import DiskAccess
from enforcer.util.errors import StoreUnavailable
from tools.rig.pacemaker import pacemaker_view

WAIT_S = 20.0  # so long the gate lets a caller wait


def locate(path: str) -> ResolvedDevice | None:
    try:
        number = Path(path).stat().st_rdev
    except OSError:
        return None
    dev = DevNum(os.major(number), os.minor(number))
    return ResolvedDevice(dev, (ResourceId(f"lun-{dev.major}-{dev.minor}"),))


def say(**fields: object) -> None:
    print(json.dumps(fields), flush=True)


def use_of(device: str, kind: str = "mount", budget_s: float = 0.0) -> UseQuery:
    site = locate(device)
    dev, resources = (site.dev, site.resources) if site else (None, (ResourceId("lun-other"),))
    return UseQuery(dev, resources, kind=UseKind(kind), tid=os.getpid(), budget_s=budget_s)


async def everything(view: PacemakerView, use: UseQuery) -> None:
    """The opinion about a use, and what else the view says at that time."""
    began = time.monotonic()
    opinion, quorum = await view.opinion(use), await view.quorum()
    took = round(time.monotonic() - began, 3)
    fencings = list[FencingEvent]()
    with contextlib.suppress(StoreUnavailable):
        fencings += [each for each in await view.fencings() if each.done]
    fenced = [each.node for each in fencings if not each.uncertain_reason]
    health, told = (await view.health()).summary, [asdict(each) for each in fencings]
    say(**asdict(opinion), quorum=quorum, health=health, fenced=fenced, fencings=told, asked=began, took=took)


async def main(verb: str, devices: str, options: dict[str, str]) -> int:
    view = pacemaker_view(
        locate,
        lease_store=options.get("store", "yes") == "yes",
        changed=lambda quorate: say(pushed=quorate),
        group_of=partial(group_of, DiskAccess()),
        power_agents=["fence_lab"],
    )
    kind, code = options.get("kind", "mount"), 0
    if verb == "agent":
        opinion = await view.opinion(use_of(devices, kind, WAIT_S))
        code = 0 if opinion.kind is OpinionKind.VOUCHES else 1
    elif verb == "each":
        asked = [view.opinion(use_of(device, kind, WAIT_S)) for device in devices.split(",")]
        say(reasons=[opinion.reason for opinion in await asyncio.gather(*asked)])
    else:
        await everything(view, use_of(devices, kind, WAIT_S if verb == "once" else 0.0))
    while verb == "watch":
        await asyncio.sleep(0.1)
        await everything(view, use_of(devices, kind))
    await view.close()
    return code


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1], sys.argv[2], dict(word.split("=", 1) for word in sys.argv[3:]))))
