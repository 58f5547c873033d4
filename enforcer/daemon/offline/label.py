# SPDX-License-Identifier: GPL-2.0-or-later
"""Takes the label off the Kubernetes Node of a gate that is out of force. With another store, nothing is loaded."""

from __future__ import annotations

import os
from pathlib import Path

from enforcer.settings import Settings, StoreKind


def unlabel(chosen: Settings) -> str:
    """Remove the label, and return "" or a message with the command to run instead.

    Raises nothing.

    ``chosen`` may be the defaults that ``settings.load_for_repair`` gives for a file with a mistake.
    """
    if chosen.file and chosen.store.kind is not StoreKind.KUBERNETES:
        return ""
    from enforcer.stores.kubernetes import renewal_mark
    from enforcer.stores.kubernetes.nodes import node_label

    node = chosen.node.name or os.uname().nodename
    if chosen.store.kind is StoreKind.KUBERNETES:
        return node_label.remove_label_blocking(chosen.store, node)
    has_joined = os.path.lexists(Path(chosen.paths.state_dir, renewal_mark.FILE))
    return node_label.manual_removal_advice(node, "the settings cannot be read") if has_joined else ""
