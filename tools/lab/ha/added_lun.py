# SPDX-License-Identifier: GPL-2.0-or-later
"""A second resource of a running cluster: a ``Filesystem`` directly on a new LUN."""

from __future__ import annotations

import json

from tools.lab import pace
from tools.lab.debian import Debian
from tools.lab.ha.cib import resource
from tools.lab.ha.site import Site, host

_ID = "logs"
_HERE = "/srv/logs"
_MOVE = f"crm_resource -Q -r {_ID} --move --node {{}}"
_ROLE = f"crm_resource -Q -r {_ID} --meta -p target-role -v {{}}"
# Its copy of the mount outlives the agent's umount, and it keeps writing.
_CONTAINER = f"""
systemd-run -q --collect --unit=container unshare --mount \\
    sh -c 'while echo >> {_HERE}/container; do sync {_HERE}/container; sleep 2; done'
until [ -s {_HERE}/container ]; do sleep 0.2; done
"""
_END = "systemctl stop container"
_MOUNT_WAITS = "until pgrep -x mount; do sleep 0.3; done; sleep 3; pgrep -x mount"


class AddedLun:
    """A check raises AssertionError, and a wait TooLate."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._volume = site.add_lun()
        self.device = f"/dev/disk/by-id/{self._volume.lun}"

    def create(self, node: Debian) -> None:
        """Make the filesystem and its resource, and start it on this node."""
        site = self._site
        site.on_both(lambda each: site.sh(each, f"mkdir -p {_HERE}"))
        site.sh(node, f"mkfs.ext4 -qF -E nodiscard,lazy_itable_init=0 {self.device}")
        prefers = f'<rsc_location id="{_ID}-first" rsc="{_ID}" node="{host(node)}" score="10"/>'
        site.configure(resource(_ID, "Filesystem", device=self.device, directory=_HERE, fstype="ext4"), prefers)
        self._check([node])

    def await_finding(self, is_shown: bool) -> None:
        """Wait until the status of both nodes says, or no longer says, that no rule names the LUN."""
        code = "resource-disk-unguarded"
        for node in self._site.nodes:

            def is_right(node: Debian = node) -> bool:
                found = json.loads(node.run("enforcer status --json", 300).out)["findings"]
                self._site.lab.say(f"{node.name} has the findings {found}")
                return is_shown == any(x["code"] == code and self._volume.lun in str(x) for x in found)

            pace.until(180, is_right, f"{code} on {node.name} is not {is_shown}", every_s=5)

    def move(self, node: Debian) -> None:
        """Start the resource on this node, whether it runs elsewhere or is stopped."""
        self._site.sh(node, f"{_MOVE.format(host(node))}; {_ROLE.format('Started')}")
        self._check([node])

    def stop(self) -> None:
        self._site.sh(self._site.nodes[0], _ROLE.format("Stopped"))
        self._check([])

    def move_under_a_container(self, here: Debian, there: Debian) -> None:
        """The start is refused. It works after the container's end and a cleanup."""
        site = self._site
        site.sh(here, f"rm -f {_HERE}/container{_CONTAINER}")
        known, mark = len(site.records(there)), site.array.mark()
        site.sh(here, f"crm_resource -Q -r {_ID} --clear; crm_resource -Q -r {_ID} --ban --node {host(here)}")
        site.sh(there, _MOUNT_WAITS)
        site.settle()
        site.await_refusal(there, host(here), since=known)
        assert [each.partition(":")[0] for each in site.failures()] == [f"{_ID}_start_0 on {host(there)}"]
        later = site.array.mark()
        pace.until(60, lambda: site.array.writes(self._volume, since=later), "the container does not write")
        assert {each.node for each in site.array.writes(self._volume, since=mark)} == {here.name}
        site.sh(here, f"{_END}; crm_resource -Q -r {_ID} --cleanup")
        self._check([there])

    def move_while_a_container_ends(self, here: Debian, there: Debian) -> None:
        """The start waits for the container, and succeeds."""
        site = self._site
        site.sh(here, f"rm -f {_HERE}/container{_CONTAINER}")
        mark = site.array.mark()
        site.sh(here, _MOVE.format(host(there)))
        site.sh(there, _MOUNT_WAITS)
        site.sh(here, _END)
        self._check([there])
        writers = [each.node for each in site.array.writes(self._volume, since=mark)]
        assert set(writers[writers.index(there.name) :]) == {there.name}, "two nodes have written"

    def _check(self, active: list[Debian]) -> None:
        site = self._site
        site.settle()
        assert (found := site.failures()) == [], f"failed actions: {found}"
        assert [node for node in site.nodes if node.run(f"mountpoint -q {_HERE}").ok] == active
