# SPDX-License-Identifier: GPL-2.0-or-later
"""The events in the life of a cluster. Each ends with the same checks, and raises AssertionError if one fails."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from functools import partial
from itertools import groupby

from enforcer import __version__
from tools.lab import pace
from tools.lab.debian import Debian
from tools.lab.ha import manual
from tools.lab.ha.added_lun import AddedLun
from tools.lab.ha.client import Clients
from tools.lab.ha.guides import ANY_GROUP, FIRST, HERE, LUNS, SECOND, SERVICE, VOLUME
from tools.lab.ha.site import Site, host

_BAN = f"crm_resource -Q -r {SERVICE} --ban --node {{}}"
_CLEAR = f"crm_resource -Q -r {SERVICE} --clear"
_MAINTENANCE = "crm_attribute -n maintenance-mode -v {}"
_OPEN = "dd if=/dev/null conv=notrunc,nocreat of="
_SNAPSHOT = "/dev/shared/backup"
_LOGGED_IN = "systemd-run -q --scope --unit=session-$$.scope "


class Steps:
    """It begins with a cluster that runs."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._clients = Clients(site)
        self._clients.start()
        self._mark = site.array.mark()
        self._fenced = len(site.switch.fenced)
        self._active = site.active()
        self._added: AddedLun | None = None
        self.check(site.nodes if site.guide.on_both else self._active[:1] or site.nodes[:1])

    @property
    def _roles(self) -> tuple[Debian, Debian]:
        """The active node, and the other one."""
        one, two = self._site.nodes
        return (one, two) if one in self._active else (two, one)

    def check(self, active: Sequence[Debian] = (), *, fenced: Sequence[Debian] = ()) -> None:
        """Check that the service runs where it should, or where it did, and that nothing else has happened."""
        site, active = self._site, list(active or self._active)
        site.settle()
        assert (found := site.failures()) == [], f"failed actions: {found}"
        assert (off := site.switch.fenced[self._fenced :]) == [node.name for node in fenced], f"fenced: {off}"
        assert site.active() == active, f"the service does not run on {[node.name for node in active]}"
        for node in active:
            self._clients.check(node)
            node.run(site.guide.check or "true", check=True)
        writes = site.array.writes(since=self._mark)
        of_guide = {each.name for each in LUNS}
        writers = [name for name, _ in groupby(write.node for write in writes if write.volume in of_guide)]
        expected = list(dict.fromkeys(node.name for node in (*self._active, *active)))
        if site.guide.on_both:
            assert {node.name for node in active} <= set(writers) <= set(expected), f"the array saw {set(writers)}"
        elif site.guide.on_array:
            assert writers in (expected, expected[-1:]), f"the array saw {writers}"
        self._mark, self._fenced, self._active = self._mark + len(writes), len(site.switch.fenced), active

    def move(self) -> float:
        """Move the service away. Returns the seconds from the command to the first write, if a node writes."""
        site, (here, there) = self._site, self._roles
        began = time.monotonic()
        site.sh(here, _BAN.format(host(here)))
        if not site.guide.export:
            self._clients.await_write(there)
        took_s = time.monotonic() - began
        self._clients.remember(here)
        self.check([there])
        site.sh(here, _CLEAR)
        if site.guide.on_both:
            self.check(site.nodes)
        return took_s

    def move_and_back(self) -> None:
        self.move()
        if not self._site.guide.on_both:
            self.move()

    def move_by_the_lease(self) -> None:
        """With all nodes present, a shared store needs no word of Pacemaker for the agent's mount."""
        site, (_, there) = self._site, self._roles
        known = len(site.records(there))
        self.move()
        mounts = [each for each in site.records(there)[known:] if each["kind"] == "mount"]
        assert mounts and not any("by the cluster" in each["reason"] for each in mounts), mounts
        self.move()

    def grow_and_snapshot(self) -> None:
        """Leave the snapshot there, so that it goes through the next failover."""
        site, (here, _) = self._site, self._roles
        known = len(site.records(here))
        site.sh(here, f"[ ! -e {_SNAPSHOT} ] || {_LOGGED_IN} lvremove -y {_SNAPSHOT}")
        before = int(site.sh(here, f"stat -f -c %b {HERE}"))
        site.sh(here, f"{_LOGGED_IN} lvextend -r -L +32M {VOLUME}")
        assert int(site.sh(here, f"stat -f -c %b {HERE}")) > before
        create = f"lvcreate -y -s -L 64M -n backup {VOLUME} {ANY_GROUP}"
        site.sh(here, _LOGGED_IN + create)
        self.check()
        late = [each for each in site.records(here)[known:] if each["kind"] in ("conflict", "adopt")]
        assert not late, f"the volume has outgrown its lease: {late}"

    def rely_on_the_hold(self) -> None:
        """Remove the settings that keep udev from starting the storage, and give it a plain line of fstab."""
        site = self._site
        device = "/dev/md0" if "mdraid" in site.sh(site.nodes[0], "cibadmin -Q -o resources") else VOLUME
        line = f"echo '{device} /srv/line auto defaults 0 0' >> /etc/fstab; systemctl daemon-reload"
        noted = f"""enforcer status > /dev/null; grep '"{device}": "managed"' /etc/udev/enforcer-lines.json && sync"""
        for node in site.nodes:
            site.sh(node, f"{site.guide.autostart}; test -e /etc/udev/enforcer-hold.conf; {line}")
            pace.until(120, partial(lambda x: x.run(noted, 120).ok, node), "the line is not noted", every_s=3)
        self.check()

    def boot_under_the_hold(self) -> None:
        """Without the hold, udev would try to start the storage, and the gate would refuse that."""
        site = self._site
        self.lose_all_power()
        for node in site.nodes:
            boot = node.boot_id.replace("-", "")
            records = [each for each in site.records(node) if each["boot_id"].replace("-", "") == boot]
            assert any(each["kind"] == "hold" for each in records), f"{node.name} holds no disk"
            assert not (refused := [each for each in records if each.get("effect") == "refuse"]), refused
        site.sh(self._roles[1], "! ls /sys/block | grep -E '^(dm-|md)'")
        unused = "! journalctl -b -q -u srv-line.mount -u enforcer-prepare@srv-line | grep ."
        site.on_both(lambda node: site.sh(node, f"{unused} || exit 1; sed -i /srv.line/d /etc/fstab"))

    def use_by_hand_on_the_active_node(self) -> None:
        self._must_be_refused(self._roles[0], f"mount -o nouuid {_SNAPSHOT} /mnt", "own agent")

    def use_by_hand_in_maintenance(self) -> None:
        """Only for the store sqlite, whose leases would not keep the other node out."""
        site, (here, _) = self._site, self._roles
        self._must_be_refused(here, _OPEN + FIRST, "own agent")
        site.sh(here, _MAINTENANCE.format("true"))
        for command in (
            f"mount -o nouuid {_SNAPSHOT} /mnt",
            _OPEN + FIRST,
            _OPEN + VOLUME,
            _LOGGED_IN + _OPEN + _SNAPSHOT,
        ):
            self._must_be_refused(here, command, "maintenance")
        site.sh(here, _MAINTENANCE.format("false"))
        self.check()

    def mount_on_the_standby(self) -> None:
        site, (here, there) = self._site, self._roles
        if site.guide.on_both:
            site.sh(here, _BAN.format(host(there)))
            self.check([here])
        self._must_be_refused(there, site.guide.by_hand, site.guide.refusal or host(here))
        self.check()
        if site.guide.on_both:
            site.sh(here, _CLEAR)
            self.check(site.nodes)

    def _must_be_refused(self, node: Debian, command: str, says: str) -> None:
        known = len(self._site.records(node))
        done = node.run(f"exec 2>&1; {command}", 300)
        self._site.lab.say(f"{node.name}# {command}\n{done.out}")
        assert not done.ok, f"{command} has worked"
        self._site.await_refusal(node, says, since=known)

    def repair(self) -> None:
        """The group keeps its second LUN and volume, and moves with them."""
        site, (here, there) = self._site, self._roles
        self._clients.remember(here)
        if site.store == "sqlite":
            self._must_be_refused(here, _OPEN + SECOND, "")
        manual.repair(site, (here, there))
        self.check(site.nodes[:1])
        self._must_be_refused(self._roles[1], _OPEN + SECOND, host(self._roles[0]))
        self.move()
        site.sh(self._roles[0], "blkid -p -n xfs /dev/shared/more")

    def add_a_lun(self) -> None:
        """A second resource gets a LUN that no rule names. It is stopped at the end.

        Only sqlite needs a rule for it.
        """
        here, there = self._roles
        self._added = added = AddedLun(self._site)
        added.create(here)
        if self._site.store == "sqlite":
            added.await_finding(True)
            manual.add_rule(self._site)
            added.await_finding(False)
        self._must_be_refused(there, f"mount {added.device} /mnt", host(here))
        added.move(there)
        added.stop()
        self.check()

    def keep_a_mount_in_a_container(self) -> None:
        """It needs the resource of ``add_a_lun``: below LVM-activate, the stop would fail, and the node be fenced."""
        assert self._added
        here, there = self._roles
        self._added.move(here)
        self._added.move_under_a_container(here, there)
        self._added.move_while_a_container_ends(there, here)
        self._added.stop()
        self.check()

    def upgrade(self) -> None:
        """Upgrade the standby, move to it and back, upgrade the active node, and move again."""
        here, there = self._roles
        for node, moves in (there, self.move_and_back), (here, self.move):
            manual.upgrade(self._site, node)
            status = json.loads(node.run("enforcer status --json", 300).out)
            assert status["version"] == __version__, status
            self.mount_on_the_standby()
            moves()

    def fail_a_stop(self) -> None:
        """Keep the volume open, so that LVM cannot deactivate it."""
        site, (here, there) = self._site, self._roles
        here.spawn(f"exec sleep infinity < {VOLUME}")
        site.sh(there, _BAN.format(host(here)))
        pace.until(300, lambda: not here.alive, "the node is not fenced", every_s=1)
        self.check([there], fenced=[here])
        site.sh(there, _CLEAR)
        self.boot()

    def lose_power(self) -> float:
        """Returns the seconds from the end of the fencing to the first write, if a node writes."""
        site, (here, there) = self._site, self._roles
        self._clients.remember(here)
        here.power_off()
        if not site.guide.export:
            self._clients.await_write(there)
        took_s = time.time() - site.switch.fenced_s
        self.check([there], fenced=[here])
        return took_s

    def boot(self) -> None:
        """Start the node that is off. It joins by itself."""
        self._roles[1].start(timeout_s=900)
        self.check(self._site.nodes if self._site.guide.on_both else ())

    def lose_power_and_return(self) -> None:
        self.lose_power()
        self.boot()

    def lose_all_power(self) -> None:
        site = self._site
        self._clients.remember(self._roles[0])
        site.on_both(lambda node: node.power_off())
        site.on_both(lambda node: node.start(timeout_s=900))
        self.check(site.nodes[:1])

    def reboot(self) -> None:
        """Reboot the active node in good order. Pacemaker moves the service, and fences nobody."""
        here, there = self._roles
        here.spawn("systemctl reboot")
        here.wait_gone(600)
        self.check([there])
        self.boot()
