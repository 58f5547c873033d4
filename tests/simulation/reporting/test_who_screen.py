# SPDX-License-Identifier: GPL-2.0-or-later
"""The uses that ``enforcer who`` makes of the answers of whole daemons."""

import pytest
from lab_site import TTL_S, ask, check, hold, leases

from enforcer.cli.views.held_uses import held_uses
from tools.simulation.scheduler import until


@pytest.mark.parametrize(
    ("stack", "name"), [("volumes", "vg/lv0"), ("md", "books"), ("multipath", "mpath"), ("btrfs", "wwn-")]
)
def test_a_dead_node_leaves_one_use_with_its_name(stack, name):
    def story(site):
        one, two = site.nodes
        hold(site, "mount")
        one.power_off()
        assert until(lambda: {lease["liveness"] for lease in leases(two)} == {"stranded"}, 3 * TTL_S, every_s=1)
        (use,) = held_uses(ask(two, "who"))
        assert use.name.startswith(name) and (use.node, use.state) == (one.name, "stranded")

    check(story, stack=stack)


def test_a_mounted_md_array_is_shown_with_its_mount_point_on_each_node():
    def story(site):
        hold(site, "fsconfig")  # the step "mount" only assembles the array
        for node in site.nodes:
            assert until(lambda node=node: held_uses(ask(node, "who"))[0].purpose.startswith("/"), 30, every_s=2)

    check(story, stack="md")
