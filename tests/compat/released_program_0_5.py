# SPDX-License-Identifier: GPL-2.0-or-later
"""Does for the samples of 0.5.0 what the program for 0.4.0 does, and reads what 0.5.0 added.

0.5.0 added no key to the policy or the log, so it reads those of 0.4.0.
"""

from __future__ import annotations

import re
import runpy
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import released_program as first
import released_program_0_4 as fifth
from released_program_0_2 import arguments, exit_codes, holder, lease, mounts, plain, run
from released_program_0_4 import ASKING, CLEAN, LOG, kubernetes_objects, log, rules

from enforcer.install.package import detach_command
from enforcer.model.disks.disk_facts import LEFT
from enforcer.settings import load as load_settings
from enforcer.stores.interface import FindsUnleasedUses, LeaseStore

__all__ = [
    "ASKING", "CLEAN", "LOG", "arguments", "exit_codes", "holder", "kubernetes_objects", "lease", "log", "mounts",
    "plain", "rules", "run",
]  # the tests use these as they are  # fmt: skip

VERSION = "0.5.0"
PLACE = VERSION
POLICIES = ()
SETTINGS = ("eviction",)
USED = ("wwn-0x5000c5040", "wwn-0x5000c5041")  # node-2 writes there without a lease
DROP_IN = "state/90-enforcer-name.conf"  # on a node, it lies below /etc/systemd


def settings(name: str) -> dict[str, object]:
    """Everything that a settings file says."""
    return first.settings(name, f"{PLACE}/")


async def records(store: LeaseStore) -> dict[str, object]:
    """Everything that a lease store tells, with the nodes that have left, and the uses that a search finds."""
    said = await fifth.records(store)
    said["left"] = sorted(record.holder.node for record in await store.nodes() if LEFT in record.luns)
    if isinstance(store, FindsUnleasedUses):
        said["used"] = {lun: await store.has_unleased_uses([lun]) for lun in (*USED, "wwn-0x5000c500a")}
    return said


def _in_force(root: Path, cluster: str) -> dict[str, object]:
    """What applies after an edit of the settings has renamed the node, removed its times, and named this cluster."""
    file = root / "enforcer.toml"
    file.write_text(
        f'[node]\nname = "renamed"\n[paths]\nrun_dir = "{root}/run"\nstate_dir = "{root}/state"\n'
        f'[store]\nkind = "etcd"\ncluster = "{cluster}"\nendpoints = ["http://192.0.2.9:2379"]\n'
    )
    file.chmod(0o600)
    found = load_settings(file).as_dict()
    del found["store"]["path"]  # it may lie below root
    return {section: found[section] for section in ("node", "store", "lost")}


def _before_sanlock(drop_in: str) -> list[str]:
    """Run the module that sanlock's unit names, and tell which variable it would write to which file.

    An upgrade leaves the drop-in as it is. So this module must keep its path.
    """
    (module,) = re.findall(r" -m (\S+)", drop_in)
    with patch.object(Path, "write_text", autospec=True) as write, patch.dict(sys.modules):
        sys.modules.pop(module, None)  # runpy warns of a module that is loaded already
        runpy.run_module(module, run_name="__main__")
    file, text = write.call_args.args
    return [str(file), text.partition("=")[0]]


def read_files(root: Path) -> Any:
    """Everything that the new files below ``root`` say to the next daemon. It changes them."""
    said = {
        "renamed": _in_force(root, "prod"),
        "moved without a lease": _in_force(root, "other"),
        "keeper is stopped for a detach": "stop enforcer-keeper" in detach_command(root / "run"),
        "before sanlock": _before_sanlock((root / DROP_IN).read_text()),
    }
    (root / "run/no-lease-in-etcd").unlink()
    return plain({**said, "moved with a lease": _in_force(root, "other")})


def answers() -> dict[str, object]:
    """Everything that needs no store, from within samples/."""
    return {**fifth.answers(), "decisions": {}, "settings": {name: settings(name) for name in SETTINGS}}
