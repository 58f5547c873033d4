# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer-prepare@`` starts the held layers below a line, with scripted tools and a clock that its pauses move."""

from __future__ import annotations

import io
from types import SimpleNamespace

import pytest
from lab_hold import ARRAY, CACHED, Host

from enforcer.boot import layer_commands, stack
from enforcer.boot.fstab import tables
from enforcer.boot.fstab.layers import BCACHE, CRYPT, MD, VOLUME, HeldLayer
from enforcer.boot.hold.hold_list import LIST
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError

MIRROR, THIN = HeldLayer(MD, "/dev/md/books", str(ARRAY)), HeldLayer(VOLUME, "vg/thin", "ID")
ASSEMBLE = f"mdadm --assemble --run /dev/md/books --uuid={ARRAY}"


class Boot(Host):
    """Stands for the daemon, the waiting and the tools. ``later``: what happens at which second."""

    def __init__(self, root):
        super().__init__(root)
        self.write(LIST, "")
        self.now_s, self.later, self.refusals, self.volumes = 0, {}, 0, "Vwi---tz--"
        self.done, self.state, self.crypttab, self.more = [], "running", b"", {}
        self.holder = lambda: {}  # the daemon's answer about a volume

    def start(self, *layers):
        self.layers = layers or None
        (line,) = tables.parse(b"UUID=1 /srv xfs x-enforcer")
        stack.StackStarter(
            line, tables.parse_crypttab(self.crypttab), self, self, Output(io.StringIO()), self._tool, self.root
        ).start()
        return self.done

    def ask(self, verb, question):
        if verb == "volume-holder":
            assert question == {"name": "vg/thin", "uuid": "ID", "disks": ["/dev/sdc"]}
            return self.holder()
        return {"layers": self.layers, **self.more}

    def pause(self, _why):
        self.now_s += 10
        self.later.pop(self.now_s, self.keep_alive)()

    def keep_alive(self):
        pass

    def until_ready(self):
        self.now_s += 1000

    def _tool(self, command):
        if command[0] == "systemctl" or "pvs" in command:
            return 0, "  /dev/sdc\n" if "pvs" in command else f"{self.state}\n"
        if command[0] == "udevadm" or {"lvs", "--examine"} & {*command}:
            return 0, self.volumes if "lvs" in command else "MD_DEVICES=2\n"
        self.done.append((self.now_s, " ".join(command)))
        return int(len(self.done) <= self.refusals), ""


@pytest.fixture
def boot(tmp_path, monkeypatch):
    made = Boot(tmp_path)
    for module in (stack, layer_commands):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: made.now_s))
    return made


def test_the_layers_start_from_below_as_soon_as_all_members_are_there(boot):
    boot.later = {10: lambda: boot.mirror(boot.disk("sda")), 30: lambda: boot.mirror(boot.disk("sdb"))}
    array, (at_s, volume) = boot.start(MIRROR, THIN)
    assert array == (30, f"{ASSEMBLE} /dev/sda /dev/sdb")
    assert at_s == 30 and volume.startswith("lvm lvchange") and volume.endswith('--select lv_uuid="ID"')


def test_an_array_starts_degraded_after_a_while_and_never_on_a_path_of_a_multipath_map(boot):
    boot.mirror(boot.multipath(boot.disk("sda")))
    boot.udev("sda", ID_FS_UUID_ENC=str(ARRAY), DM_MULTIPATH_DEVICE_PATH="1")
    assert boot.start(MIRROR) == [(layer_commands.DEGRADED_S, f"{ASSEMBLE} /dev/dm-0")]


def test_a_layer_that_runs_is_not_started_again(boot):
    boot.assemble(boot.disk("sda"))
    assert [command[:3] for _, command in boot.start(MIRROR, THIN)] == ["lvm"]


def test_a_member_of_bcache_is_registered_once(boot):
    boot.bcache(boot.disk("sda"))
    layer = HeldLayer(BCACHE, "/dev/bcache0", str(CACHED))
    ((_, command),) = boot.start(layer)
    boot.write(boot.dirs["sda"] / "bcache/state", "")
    assert "/sys/fs/bcache/register" in command and command.endswith("/dev/sda") and len(boot.start(layer)) == 1


def test_nothing_starts_without_the_hold_or_if_the_device_is_there(boot):
    with boot.having({"dev/disk/by-uuid/1": ""}):
        assert boot.start(THIN) == []
    (boot.root / LIST).unlink()
    assert boot.start(THIN) == []


@pytest.mark.parametrize(
    ("layers", "volumes", "said"),
    [
        ((), "", "in vain for /dev/disk/by-uuid/1"),
        ((MIRROR, THIN), "Vwi---tz--", "in vain for the disks of the md array"),
        ((THIN,), "", "in vain for the disks of the volume vg/thin"),
        ((THIN,), "rwi---r-p-", "in vain for the disks of the volume vg/thin"),
        ((HeldLayer(VOLUME, "vg/thin"),), "Vwi---tz--\nVwi---tz--", "two volumes are called vg/thin"),
    ],
    ids=range(5),
)
def test_a_layer_that_is_unknown_incomplete_or_ambiguous_stays_down(boot, layers, volumes, said):
    boot.volumes = volumes
    with pytest.raises(EnforcerError, match=said):
        boot.start(*layers)
    assert boot.done == [] and boot.now_s <= 90


def test_a_standby_gives_up_at_the_refused_layer(boot):
    boot.mirror(boot.disk("sda"), boot.disk("sdb"))
    boot.refusals = 100
    with pytest.raises(EnforcerError, match="/srv stays down: the md array"):
        boot.start(MIRROR, THIN)
    assert [command[:5] for _, command in boot.done] == ["mdadm"] * layer_commands.TRIES


def test_after_a_refusal_the_wait_for_the_store_does_not_count_as_one_for_the_disks(boot):
    boot.mirror(boot.disk("sda"), boot.disk("sdb"))
    boot.refusals, boot.volumes, boot.later = 1, "", {1050: lambda: setattr(boot, "volumes", "Vwi---tz--")}
    assert [(at_s, command[:3]) for at_s, command in boot.start(MIRROR, THIN)] == [
        (0, "mda"),
        (1010, "mda"),
        (1050, "lvm"),
    ]


def test_lvm_does_not_run_while_another_node_holds_a_part_and_the_error_names_that_node(boot):
    boot.holder = lambda: {"held": "in use on node-2", "remedy": "", "wait_s": 0}
    with pytest.raises(EnforcerError, match="/srv stays down: the volume vg/thin is not activated: in use on node-2"):
        boot.start(THIN)
    assert boot.done == [] and boot.now_s == 10


@pytest.mark.parametrize(("wait_s", "gone_s"), [(0, 10), (60, 180)])
def test_lvm_runs_if_the_holder_goes_within_the_time_that_three_of_its_runs_would_have_waited(boot, wait_s, gone_s):
    boot.holder = lambda: {"held": "in use on node-2", "wait_s": wait_s} if boot.now_s < gone_s else {}
    assert [at_s for at_s, _ in boot.start(THIN)] == [gone_s]


def test_lvm_runs_if_the_daemon_cannot_determine_the_holder_and_a_plain_volume_needs_no_question(boot):
    def unknown():
        raise EnforcerError("unknown verb")

    boot.holder = unknown
    assert len(boot.start(THIN)) == 1
    boot.holder = lambda: {"held": "in use on node-2"}
    assert len(boot.start(THIN._replace(is_plain=True))) == 2


def test_only_a_boot_starts_the_other_volumes_of_the_pool_and_the_line_does_not_depend_on_them(boot):
    boot.holder = lambda: {"siblings": [HeldLayer(VOLUME, "vg/a", "A"), HeldLayer(VOLUME, "vg/b", "B")]}
    assert len(boot.start(THIN)) == 1
    boot.state, boot.done, tool = "starting", [], boot._tool
    boot._tool = lambda command: (int("-aay" in command), tool(command)[1])
    _, (_, others) = boot.start(THIN)
    assert " -aay " in others and others.endswith('--select lv_uuid="A" || lv_uuid="B"')


def test_an_array_starts_on_the_members_that_only_the_daemon_knows(boot):
    boot.more = {"members": {str(ARRAY): ["/dev/sda", "/dev/sdb"]}}
    assert boot.start(MIRROR) == [(0, f"{ASSEMBLE} /dev/sda /dev/sdb")]


def test_the_empty_device_of_a_stopped_array_counts_as_missing(boot):
    boot.mirror(boot.disk("sda"), boot.disk("sdb"))
    boot.virtual("md0", "9:0", size="0\n")
    boot.link("md0", "md/books"), boot.link("md0", "disk/by-uuid/1")
    assert boot.start(MIRROR) == [(0, f"{ASSEMBLE} /dev/sda /dev/sdb")]


@pytest.mark.parametrize(("is_active", "verbs"), [(False, ["start"]), (True, ["stop", "start"])])
def test_an_encrypted_device_is_unlocked_by_its_unit_also_if_systemd_takes_that_for_active(boot, is_active, verbs):
    units, tool = [], boot._tool

    def with_units(command):
        if not command[-1].endswith(".service"):
            return tool(command)
        units.append((command[1], command[-1]))
        return int("is-active" in command and not is_active), ""

    boot.crypttab, boot._tool = b"my-vault /dev/sda", with_units
    boot.more = {"unlocking": [HeldLayer(CRYPT, "/dev/mapper/my-vault"), THIN]}
    assert len(boot.start()) == 1
    assert units[1:] == [(verb, "systemd-cryptsetup@my\\x2dvault.service") for verb in verbs]


@pytest.mark.parametrize(
    ("state", "crypttab"),
    [
        ("starting", b"vault /dev/sda"),
        ("running", b""),
        ("running", b"vault /dev/sda none x-systemd.requires=enforcer-prepare@srv.service"),
    ],
    ids=["in a boot", "without a line", "a unit that follows this one"],
)
def test_otherwise_an_encrypted_device_is_left_to_its_own_line(boot, state, crypttab):
    boot.state, boot.crypttab = state, crypttab
    boot.more = {"layers": [], "unlocking": [HeldLayer(CRYPT, "/dev/mapper/vault"), THIN]}
    assert boot.start() == []
