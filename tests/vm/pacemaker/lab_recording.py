# SPDX-License-Identifier: GPL-2.0-or-later
"""Records each cluster's CIB and its callers for tests/unit/cluster/pacemaker/test_pacemaker_guides.py, if LAB_RECORD
is set.
"""

from __future__ import annotations

import json
import os

from tools.lab.machines.images import CHECKOUT

SAMPLES = CHECKOUT / "tests/unit/cluster/pacemaker/guides"
RULES = "/usr/lib/python3/dist-packages/enforcer/cluster/pacemaker/pacemaker_rules.py"
RECORD = "/var/log/enforcer/callers"
HOOK = f"""
def decide(picture, use, _decide=decide):
    import json, os
    def place(x):
        return [str(x.dev), *map(str, x.resources)]
    paths = [path for each in picture.configuration.managed for path in each.devices if picture.locate(path)]
    if use.tid and picture.me:
        call = dict(
            node=picture.me.name, program=open(f"/proc/{{use.tid}}/comm").read().strip(),
            agent=[picture.caller.resource, picture.caller.action], kind=use.kind, place=place(use),
            aliases=sorted({{x for x in use.aliases if x[:3] in ("vg:", "lv:")}}), tool=use.tool, is_disk=use.is_disk,
            leased=use.leased, groups=sorted(picture.active_groups),
            sites={{path: place(picture.locate(path)) for path in paths}},
            running=[[x.id, x.role, x.nodes, x.cloned] for x in picture.state.running if x.id != "power"],
        )
        with open("{RECORD}", "a") as file:
            print(json.dumps(call), file=file)
    return _decide(picture, use)
"""


def begin(site):
    for node in site.nodes if "LAB_RECORD" in os.environ else ():
        node.run(f"grep -q {RECORD} {RULES} || cat >> {RULES}", stdin=HOOK.encode(), check=True)


def save(site, name):
    """Keep one call of each kind."""
    if "LAB_RECORD" not in os.environ:
        return
    kinds = {}
    for line in (line for node in site.nodes for line in node.run(f"cat {RECORD}").out.splitlines()):
        call = json.loads(line)
        kinds.setdefault(str([call[key] for key in ("program", "agent", "kind", "aliases", "is_disk", "leased")]), line)
    SAMPLES.mkdir(exist_ok=True)
    (SAMPLES / f"{name}.jsonl").write_text("".join(f"{line}\n" for line in kinds.values()))
    (SAMPLES / f"{name}.xml").write_text(site.nodes[0].run("cibadmin -Q -o configuration", check=True).out)
