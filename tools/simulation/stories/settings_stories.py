# SPDX-License-Identifier: GPL-2.0-or-later
"""Stories of settings that change while a disk is in use."""

from __future__ import annotations

from enforcer import settings
from tools.simulation.judges.messages import EDITED
from tools.simulation.machine.uses import Use
from tools.simulation.play import READY_S, begin
from tools.simulation.scheduler import sleep
from tools.simulation.site import Site
from tools.simulation.steps import Step
from tools.simulation.storage import Setup
from tools.simulation.stories.story import story


@story(Setup(takeover="cut"))
def _longer_times_in_the_old_session(site: Site) -> None:
    """The new cut and the new pause between renewals are each longer than the ttl that the session keeps."""
    sleep(READY_S)
    use = Use(site, Step("mount", for_s=150))
    sleep(2)
    node = site.nodes[0]
    file = node.place / "enforcer.toml"
    before = file.read_text()
    file.write_text(before.replace('"30s"', '"300s"').replace('"5s"', '"60s"').replace('"3s"', '"40s"'))
    node.settings = settings.load(file)
    node.conditions.note(EDITED)
    node.boot.kill("keeper", 1)
    begin(site, Step("restart"))
    sleep(100)
    assert not any(device.cut for device in node.boot.kernel.block.devices.values())
    status = node.boot.verb("status")["data"]
    assert status["store"]["ttl_s"] == 30 and status["keeper"]["deadline_in_s"] > 0
    assert {"setting": "store.ttl", "step": "session"}.items() <= status["pending"][-1].items()
    assert use.worked()
