# SPDX-License-Identifier: GPL-2.0-or-later
"""The facts that a lease keeps for people."""

from __future__ import annotations

from collections.abc import Mapping

from enforcer.model.disks.resource import Device
from enforcer.model.disks.volumes import volume_name

MAX_FACTS = 16
MAX_FACT = 256  # characters


def trim_facts(facts: Mapping[str, str]) -> dict[str, str]:
    """Limit the number and length of facts, which come from other people's processes."""
    return {name[:MAX_FACT]: fact[:MAX_FACT] for name, fact in list(facts.items())[:MAX_FACTS]}


def existing_use_facts(device: Device) -> dict[str, str]:
    """Return the facts for a use that began without a request.

    A node on which the volume is not active learns its name only from them.
    """
    volume = volume_name(device)
    return {"use": device.in_use or "open", **({"volume": volume} if volume else {})}
