# SPDX-License-Identifier: GPL-2.0-or-later
"""Writes the XML of resources and constraints, as pcs and crmsh would."""

from __future__ import annotations

from xml.sax.saxutils import quoteattr

#: Seconds for start, stop and monitor, and between monitors, from the metadata of resource-agents 4.16.
_TIMES = {
    "Filesystem": (60, 60, 40, 20),
    "LVM-activate": (90, 90, 90, 30),
    "controld": (90, 100, 20, 10),
    "crypt": (20, 20, 20, 10),
    "drbd": (240, 100, 20, 20),
    "exportfs": (40, 120, 20, 10),
    "iSCSILogicalUnit": (10, 10, 10, 10),
    "iSCSITarget": (10, 10, 10, 10),
    "lvmlockd": (90, 90, 90, 30),
    "mdraid": (20, 20, 20, 10),
    "nfsserver": (40, 20, 20, 10),
    "nvmet-namespace": (10, 10, 10, 10),
    "nvmet-subsystem": (10, 10, 10, 10),
}
#: Under emulation, these agents start too many programs for their limits, also without the gate.
_SLOWER = {"iSCSILogicalUnit": 12, "iSCSITarget": 12, "nfsserver": 6}
_SLOWER_MONITORS = 6  # the daemon's start takes a guest's only CPU for up to a minute
_PROVIDERS = {"controld": "pacemaker", "drbd": "linbit"}


def attributes(tag: str, owner: str, values: dict[str, str]) -> str:
    pairs = (f'<nvpair id="{owner}-{name}" name="{name}" value={quoteattr(value)}/>' for name, value in values.items())
    return f'<{tag} id="{owner}-{tag}">{"".join(pairs)}</{tag}>'


def resource(name: str, agent: str, **parameters: str) -> str:
    slower = _SLOWER.get(agent, 1)
    start, stop = (seconds * slower for seconds in _TIMES[agent][:2])
    monitor, every = (seconds * max(slower, _SLOWER_MONITORS) for seconds in _TIMES[agent][2:])
    actions = [("start", 0, start, ""), ("stop", 0, stop, ""), ("monitor", every, monitor, "")]
    if agent == "drbd":
        actions += [(action, 0, 90, "") for action in ("promote", "demote", "notify")]
        actions.append(("monitor", every // 2, monitor, ' role="Promoted"'))
    operations = "".join(
        f'<op id="{name}-{action}-{interval}" name="{action}" interval="{interval}s" timeout="{limit}s"{role}/>'
        for action, interval, limit, role in actions
    )
    return (
        f'<primitive id="{name}" class="ocf" provider="{_PROVIDERS.get(agent, "heartbeat")}" type="{agent}">'
        f"{attributes('instance_attributes', name, parameters)}<operations>{operations}</operations></primitive>"
    )


def group(name: str, *members: str) -> str:
    return f'<group id="{name}">{"".join(members)}</group>'


def clone(name: str, inner: str, **meta: str) -> str:
    return f'<clone id="{name}">{attributes("meta_attributes", name, {"interleave": "true", **meta})}{inner}</clone>'


def on_top(upper: str, lower: str, *, promoted: bool = False) -> str:
    """Run ``upper`` after ``lower``, and on the same node."""
    action, role = ("promote", "Promoted") if promoted else ("start", "Started")
    return (
        f'<rsc_order id="{upper}-after" first="{lower}" first-action="{action}" then="{upper}" then-action="start"/>'
        f'<rsc_colocation id="{upper}-with" rsc="{upper}" with-rsc="{lower}" with-rsc-role="{role}" score="INFINITY"/>'
    )
