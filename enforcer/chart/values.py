# SPDX-License-Identifier: GPL-2.0-or-later
"""The chart's values that concern a node. Helm has checked their types against values.schema.json."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field

from enforcer.util.errors import BadConfiguration


@dataclass(frozen=True, slots=True)
class Values:
    """The chart's values for one node.

    An empty value leaves the node as it is.
    """

    policy: str = ""
    settings: Mapping[str, Mapping[str, object]] = field(default_factory=dict)
    kubeconfig: str = ""
    remove: bool = False
    audit: bool = False


def parse(text: str, node: str) -> Values:
    """Read what the chart has written for all nodes. Raises BadConfiguration."""
    try:
        given = json.loads(text)
        remove = node in given.pop("removeFrom") or given["remove"]
        return Values(**{**given, "remove": remove})
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        hint = "use chart and image of the same version"
        raise BadConfiguration(f"this image does not understand the chart's values ({error})", hint=hint) from None
