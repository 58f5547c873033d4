# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer who`` has one row for each use, by the administrator's names, and says each remedy once."""

from __future__ import annotations

import cProfile
import json
import pstats

import pytest
from cli_samples import OTHER_BOOT
from rich.console import Console

from enforcer.cli.main import main
from enforcer.cli.views import who_summary
from enforcer.cli.views.use_table import use_table

ONE, TWO = "db-prod-01.fra1.example.com", "db-prod-02.fra1.example.com"
LUNS = [f"wwn-0x600a098038303053453f463045727a5{n}" for n in range(6)]
POOL = "name:pool:zfs-123"
COMMAND = f"enforcer fence confirm {ONE} --boot-id {OTHER_BOOT}"


def lease(resource, token, node=ONE, liveness="live", mode="EX", **facts):
    holder = {"node": node, "boot_id": OTHER_BOOT if node == ONE else "boot-2"}
    return {"resource": resource, "mode": mode, "token": token, "liveness": liveness, "holder": holder, "facts": facts}


def device(name, *resources, state="free", aliases=(), **more):
    return {"dev": name, "name": name, "resources": resources, "state": state, "aliases": aliases, **more}


def volume(lun, letter):
    return f"{LUNS[lun]}/lv-{letter * 32}"


def site(liveness="live"):
    """Five leased LUNs and a free one, as seen by a node on which no volume is active."""
    leases = [
        lease(volume(0, "a"), 1, volume="data/db", target="/var/lib/postgresql"),
        lease(volume(1, "a"), 1, volume="data/db", target="/var/lib/postgresql"),
        lease(volume(1, "b"), 2, volume="data/vm-7", comm="qemu-system-x86"),
        lease(LUNS[2], 3, comm="zpool", **{POOL: "tank"}),
        lease(LUNS[3], 4, comm="zpool", **{POOL: "tank"}),
        lease(POOL, 4, comm="zpool", **{POOL: "tank"}),
        lease(LUNS[4], 5, kind="swap"),
        lease("name:vip%20web", 6, comm="keepalived"),
    ]
    leases = [each | {"liveness": liveness} for each in leases]
    gone = [f"{each['resource']}: stranded, {ONE} is gone but may still write: {COMMAND}" for each in leases]
    devices = [device(f"sd{n}", lun, state="elsewhere" if n < 5 else "free") for n, lun in enumerate(LUNS)]
    devices += [device("dm-4", LUNS[4], state="elsewhere", aliases=["dm:scratch"], multipath=True)]
    devices += [device("dm-5", LUNS[5], aliases=["dm:spare"], multipath=True), device("vda", state="unguarded")]
    nodes = [{"node": ONE, "live": liveness == "live"}, {"node": TWO, "live": True}]
    return {"leases": leases, "devices": devices, "nodes": nodes, "disagreements": gone * (liveness != "live")}


@pytest.fixture
def who(daemon, monkeypatch, capsys):
    def run(answer, *words, **replies):
        monkeypatch.setenv("COLUMNS", "80")
        daemon.replies = {"who": answer, "layers": {}, **replies}
        assert main(["who", *words, "--socket", str(daemon.path)]) == 0
        return capsys.readouterr().out

    return run


def rows(said):
    return [" ".join(line.split()) for line in said.partition("\n\n")[0].splitlines()[1:]]


def test_each_use_has_one_row_and_free_disks_one_line(who):
    said = who(site())
    assert rows(said) == [
        "data/db db-prod-01 held ? /var/lib/postgresql",
        "data/vm-7 db-prod-01 held ? qemu-system-x86",
        "scratch db-prod-01 held ? swap",
        "tank db-prod-01 held ? zpool, ZFS pool",
        "vip web db-prod-01 held ? keepalived, named lease",
    ]
    assert said.splitlines()[-2:] == ["free: spare", "nodes: db-prod-01, db-prod-02"] and "vda" not in said


@pytest.mark.parametrize("liveness", ["stranded", "preemptible"])
@pytest.mark.parametrize("words", [(), ("-v",), ("tank",), ("db-prod-01",), (LUNS[1],)])
def test_a_dead_boot_has_one_command_below_its_warning(who, liveness, words):
    answer = site(liveness)
    layers = {"layers": [{"dev": "sd1", "store": {"leases": answer["leases"][1:3]}}]}
    said = who(answer, *words, layers=layers)
    assert said.count("fence confirm") == 1 and f"\n  {COMMAND}\n" in said
    assert " ".join(said.partition(COMMAND)[0].split()).endswith("off from the storage, and only then:")


def test_five_stranded_luns_fit_the_screen(who):
    said = who(site("stranded"))
    assert len(said.splitlines()) <= 16 and "lv-" not in said and "db-prod-01 (silent)" in said
    assert all(len(line) <= 80 for line in said.splitlines() if COMMAND not in line)


@pytest.mark.parametrize(
    ("name", "tokens"),
    [
        ("data/db", [1, 1]),
        ("scratch", [5]),
        ("tank", [3, 4, 4]),
        ("vip web", [6]),
        ("spare", []),
        ("db-prod-01", [1, 1, 2, 3, 4, 4, 5, 6]),
    ],
)
def test_each_printed_name_can_be_asked_for(who, name, tokens):
    assert [each["token"] for each in json.loads(who(site(), name, "--json"))["leases"]] == tokens


def test_only_a_row_that_is_too_wide_takes_a_second_line(who):
    leases = [lease(volume(0, x), n, volume=f"vg/{x}", target="/var/lib/postgresql") for n, x in enumerate("abc")]
    said = who({"leases": [*leases, lease(f"{LUNS[1]}/p1", 9, target="/srv/customers")]})
    assert rows(said)[3:] == [f"{LUNS[1]}/p1", "db-prod-01 held ? /srv/customers"]


def test_uses_that_were_granted_in_one_step_keep_their_rows(who):
    leases = [lease(f"wwn-{x}", 1, kind="write-open", comm="qemu") for x in "ab"]
    leases += [lease(f"wwn-{x}", 1, kind="mount", target=f"/{x}") for x in "cd"]
    assert [row.split()[0] for row in rows(who({"leases": leases}))] == ["wwn-a", "wwn-b", "wwn-c", "wwn-d"]


@pytest.mark.parametrize(
    ("leases", "devices", "row"),
    [
        ([lease(f"wwn-{n}", n, fstype="btrfs", target="/b") for n in (1, 2)], [], "wwn-1 /b, 2 disks"),
        ([lease(volume(0, x), 1, volume=f"vg/thin_{y}") for x, y in (("a", "tdata"), ("b", "tmeta"))], [], "vg/thin"),
        ([lease(x, 1, kind="swap") for x in ("given-a", "wwn-a")], [device("sda", "given-a", "wwn-a")], "given-a swap"),
        (
            [lease(volume(0, "a"), 1, use="mounted at /a")],
            [device("dm-1", volume(0, "a"), aliases=["lv:v/a"])],
            "v/a /a",
        ),
        ([lease("wwn-a", 1, claim="shop/db", pod="shop/db-0", target="/var/lib/kubelet")], [], "shop/db pod shop/db-0"),
        ([lease("wwn-a", 1, mode="CW", target="/gfs")], [], "wwn-a /gfs, shared"),
        (
            [lease(f"{LUNS[0]}/vg", 1, comm="lvcreate")],
            [device("dm-1", volume(0, "a"), aliases=["lv:v/a"])],
            "vg:v lvcreate, changing the group",
        ),
    ],
)
def test_a_use_has_the_name_that_its_administrator_knows(who, leases, devices, row):
    assert [x.replace(" db-prod-01 held ?", "") for x in rows(who({"leases": leases, "devices": devices}))] == [row]


def test_different_things_never_look_alike(who):
    other = "db-prod-01.ams1.example.com"
    leases = [lease(f"wwn-{x}/lv-{x}", 1, node, volume="vg/db") for x, node in (("a", ONE), ("b", other))]
    assert rows(who({"leases": leases})) == [
        "vg/db (wwn-a) db-prod-01.fra1 held ?",
        "vg/db (wwn-b) db-prod-01.ams1 held ?",
    ]


def test_each_alarm_stands_once(who):
    nameless = {"state": "unguarded", "unidentified": "it reports no identity", "remedy": "give it a name"}
    answer = site("stranded") | {"tells_keys": True, "conflicts": [{"resource": LUNS[4]}]}
    answer["leases"] = [each | {"doubt": "two machines may have one name"} for each in answer["leases"]]
    answer["devices"] += [device("vdb", **nameless), device("vdc", **nameless)]
    answer["devices"] += [device("sdx", "wwn-x", state="unknown", problem="no path answers")]
    answer["devices"] += [device("sdy", "wwn-y", state="mounted"), device("sdz", "wwn-z", claimed_by=[TWO])]
    answer["disagreements"] += [f"{ONE} keeps {volume(lun, 'a')} without a use: dirty" for lun in (0, 1)]
    answer["cluster"] = {"view": "pacemaker", "quorum": "lost", "detail": "pacemaker: no quorum"}
    keys = [{"key": "0x12", "foreign": True}, {"node": "n3", "role": "writer", "registered": False}]
    reserved = [{"lun": "wwn-y", "keys": keys}, {"lun": "wwn-z", "keys": keys}, {"lun": "wwn-x", "unread": "EIO"}]
    said = " ".join(who(answer, reservations={"reservations": reserved}).split())
    alarms = (
        "use scratch db-prod-01 conflict",  # in the first row
        "two machines may have one name",
        "vdb, vdc: it reports no identity",
        "give it a name",
        "unknown: wwn-x",
        "sdx: no path answers",
        "mounted here without a lease: wwn-y",
        "claimed by db-prod-02: wwn-z",
        "keeps data/db without a use",
        "no quorum",
        "wwn-y, wwn-z: the foreign key 0x12",
        "the key of n3 is not registered",
        "wwn-x: the keys cannot be read: EIO",
    )
    assert [each for each in alarms if said.count(each) != 1] == []


def test_names_cannot_act_on_the_terminal(who):
    evil = "\x1b[2J[red]x"
    leases = [lease("name:%1B[2J", 1, evil, "stranded", comm=evil), lease("wwn-a/lv-a", 2, volume=evil, target=evil)]
    said = who({"leases": leases, "devices": [device(evil, evil, problem=evil)], "nodes": [{"node": evil}]})
    assert "\x1b" not in said and "[red]x" in said


def drawn(renderables):
    with (console := Console(width=80)).capture() as screen:
        console.print(*renderables)
    return screen.get()


def test_a_limit_keeps_what_needs_attention():
    answer = site()
    answer["leases"].append(lease("wwn-z", 9, TWO, "stranded"))
    _, first, more = drawn(use_table(answer, limit=1)).splitlines()
    assert first.split()[:3] == ["wwn-z", "db-prod-02", "stranded"] and more == "and 5 more, which enforcer who lists"


def test_the_work_grows_with_the_leases_and_no_faster():
    def calls(count):
        leases = [lease(f"wwn-a/lv-{n}", n // 50, liveness="stranded", volume=f"vg/{n}") for n in range(count)]
        devices = [device(f"dm-{n}", f"wwn-a/lv-{n}", aliases=[f"lv:vg/{n}"]) for n in range(count)]
        answer = json.loads(json.dumps({"leases": leases, "devices": devices}))
        with cProfile.Profile() as profile:
            drawn(who_summary.render(answer))
        return pstats.Stats(profile).total_calls

    assert calls(400) < 4.5 * calls(100)


def test_uses_that_a_rebuilt_store_gave_one_token_keep_their_rows(who):
    leases = [lease(f"wwn-{x}", 7, use="open") for x in "ab"]
    assert [row.split()[0] for row in rows(who({"leases": leases}))] == ["wwn-a", "wwn-b"]


def test_two_btrfs_that_containers_mount_at_one_path_keep_their_rows(who):
    leases = [
        lease(f"wwn-{n}", n, fstype="btrfs", target="/data", **{f"name:pool:btrfs-{str(n) * 32}": ""}) for n in (1, 2)
    ]
    assert len(rows(who({"leases": leases}))) == 2


def test_a_pool_without_a_name_has_that_of_its_volume_or_disk(who):
    one, two = (f"name:pool:btrfs-{x * 32}" for x in "12")
    leases = [lease(x, 1, volume="vg/home", target="/home", **{one: ""}) for x in (one, volume(0, "a"))]
    leases += [lease(x, 2, target="/srv", **{two: ""}) for x in (two, "wwn-a", "wwn-b")]
    assert rows(who({"leases": leases})) == [
        "vg/home db-prod-01 held ? /home, btrfs",
        "wwn-a db-prod-01 held ? /srv, btrfs on 2 disks",
    ]


@pytest.mark.parametrize("use", [{"in_use": "open for writing by dd"}, {"uses": 1}])
def test_a_disk_that_is_used_here_without_a_lease_is_not_free_by_any_path(who, use):
    said = who({"devices": [device("sda", "wwn-a", **use), device("sdb", "wwn-a"), device("sdc", "wwn-c")]})
    assert said.splitlines()[-2:] == ["in use here without a lease: wwn-a", "free: wwn-c"]


def test_a_volume_is_not_free_while_one_of_its_parts_is_leased(who):
    parts = [device(f"dm-{n}", volume(n, x), aliases=[f"lv:vg/r_rimage_{n}"]) for n, x in enumerate("ab")]
    assert "free" not in who({"leases": [lease(volume(0, "a"), 1)], "devices": parts})


def test_a_store_that_knows_no_other_node_calls_no_disk_free(who):
    assert who({"devices": [device("sda", "wwn-a")], "local_store": True}).endswith("\nnot leased here: wwn-a\n")
