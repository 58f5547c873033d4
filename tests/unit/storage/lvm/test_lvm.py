# SPDX-License-Identifier: GPL-2.0-or-later
"""LVM's metadata, the tables of its maps, its command lines, and those of QEMU."""

from __future__ import annotations

import contextlib
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.disks import extents
from enforcer.model.disks.resource import DevNum
from enforcer.storage.dmtable import DmTarget
from enforcer.storage.guests.qemu import GuestProcess
from enforcer.storage.identity.names import LvmUuid
from enforcer.storage.lvm import metadata, options, tables
from enforcer.storage.lvm.commands import LvmCommand

A, B = DevNum(8, 0), DevNum(8, 16)


def segment(start, count, rest):
    return f"segment{start} {{\nstart_extent = {start}\nextent_count = {count}\n{rest}\n}}\n"


def linear(start, count, first, disk="pv0"):
    return segment(start, count, f'type = "striped"\nstripe_count = 1\t# linear\nstripes = [\n"{disk}", {first}\n]')


def text(**volumes):
    """Extents of 10 sectors, from sector 100 on."""
    disks = "".join(f'pv{n} {{\nid = "{id_}-{id_}"\npe_start = 100\n}}\n' for n, id_ in enumerate("ab"))
    written = "".join(f'{n} {{\nid = "{n}-id"\nstatus = ["READ", "VISIBLE"]\n{v}}}\n' for n, v in volumes.items())
    return (
        f'vg {{\nid = "g-1"\nseqno = 7\nextent_size = 10\nphysical_volumes {{\n{disks}}}\n'
        f'logical_volumes {{\n{written}}}\n}}\n# a comment {{\ndescription = "lvcreate \\"}} # ]"\n\n\0'
    ).encode()


TEXT = text(
    x=linear(0, 2, 0) + linear(2, 1, 2) + linear(3, 1, 0, "pv1"),
    wide=segment(0, 4, 'type = "striped"\nstripe_size = 5\nstripes = ["pv0", 10, "pv1", 20]'),
    pvmove0=segment(0, 1, 'type = "mirror"\nmirrors = ["pv0", 30, "pv1", 40]'),
    origin=linear(0, 1, 50),
    cow=linear(0, 1, 51),
    snapshot0=segment(0, 1, 'type = "snapshot"\norigin = "origin"\ncow_store = "cow"'),
    data=linear(0, 1, 52),
    pool=segment(0, 1, 'type = "thin-pool"\npool = "data"'),
    thin=segment(0, 1, 'type = "thin"\nthin_pool = "pool"'),
)
GROUP = metadata.parse(TEXT)


def table(lines):
    rows = (line.split(maxsplit=3) for line in lines.split(";"))
    return tables.mapped_segments(DmTarget(int(a), int(b), kind, rest.encode()) for a, b, kind, rest in rows)


@pytest.mark.parametrize(
    ("volume", "lines", "fits"),
    [
        ("x", "0 30 linear 8:0 100; 30 10 linear 8:16 100", True),
        ("x", "0 10 linear 8:0 100", True),
        ("x", "0 10 linear 253:4 0; 10 10 striped 1 8 8:0 110", True),
        ("x", "0 31 linear 8:0 100", False),
        ("x", "0 10 linear 8:0 110; 10 10 linear 8:0 100", False),
        ("x", "0 10 linear 8:16 100", False),
        ("x", "30 20 linear 8:16 100", False),
        ("x", "0 10 delay 8:0 100 5", False),
        ("x", "0 10 mirror core 1 8 2 8:0 100 8:16 500", False),
        ("gone", "0 10 linear 8:0 100", False),
        ("wide", "0 40 striped 2 5 8:0 200 8:16 300", True),
        ("wide", "0 40 striped 2 5 8:16 300 8:0 200", False),
        ("wide", "0 40 striped 2 10 8:0 200 8:16 300", False),
        ("pvmove0", "0 10 mirror core 1 8 2 8:0 400 8:16 500 1 handle_errors", True),
        ("pvmove0", "0 10 linear 8:16 500", True),
        ("origin", "0 10 linear 8:0 600", False),
        ("origin-real", "0 10 linear 8:0 600", True),
    ],
)
def test_a_table_fits_only_if_each_sector_is_where_the_group_has_it(volume, lines, fits):
    name, _, layer = volume.partition("-")
    assert tables.matches_metadata(table(lines), LvmUuid("g1", f"{name}id", layer), {A: "aa", B: "bb"}, GROUP) is fits


def test_extents_count_from_the_start_of_the_lun_and_an_unknown_table_takes_the_whole_disk():
    assert tables.extents_on(table("0 40 striped 2 5 8:0 200 8:16 300"), B, (1000, 900)) == ((1300, 20),)
    assert tables.extents_on(table("0 10 delay 8:0 100 5"), A, (1000, 900)) == ((1000, 900),)


def test_a_snapshot_is_visible_under_the_name_of_its_store():
    hidden = TEXT
    for name in (b"cow", b"data"):  # as LVM writes them
        hidden = hidden.replace(name + b'-id"\nstatus = ["READ", "VISIBLE"]', name + b'-id"\nstatus = ["READ"]')
    assert [name for name, each in metadata.parse(hidden).volumes.items() if not each.visible] == ["snapshot0", "data"]


@pytest.mark.parametrize(
    ("name", "hidden", "mapped_as", "layer", "old"),
    [
        ("pool_tmeta", True, "meta", "", True),
        ("fast_cvol", True, "fast", "", True),
        ("pool_tmeta", True, "pool_tmeta", "tmeta", False),
        ("new_rimage_0", True, "old_rimage_0", "", False),
        ("pvmove0", True, "pvmove0", "", False),
        ("new", False, "old", "", False),
    ],
)
def test_the_map_of_a_volume_is_old_once_the_volume_is_a_hidden_part(name, hidden, mapped_as, layer, old):
    written = text(**{name: linear(0, 1, 0)})
    group = metadata.parse(written.replace(b', "VISIBLE"', b"") if hidden else written)
    assert tables.became_part(mapped_as, LvmUuid("g1", f"{name}id", layer), group) is old


@pytest.mark.parametrize(("used", "first", "fits"), [(False, 100, True), (False, 110, False), (True, 100, False)])
def test_the_map_of_an_unused_cache_pool_leads_to_its_metadata(used, first, fits):
    pool = segment(0, 1, 'type = "cache-pool"\ndata = "fast_cdata"\nmetadata = "fast_cmeta"')
    user = {"x": segment(0, 1, 'type = "cache"\ncache_pool = "fast"')} if used else {}
    group = metadata.parse(text(fast=pool, fast_cmeta=linear(0, 1, 0), fast_cdata=linear(0, 1, 1), **user))
    assert (
        tables.matches_metadata(table(f"0 10 linear 8:0 {first}"), LvmUuid("g1", "fastid", ""), {A: "aa"}, group)
        is fits
    )


@pytest.mark.parametrize(("layer", "fits"), [("", False), ("real", True)])
def test_the_external_origin_of_a_thin_snapshot_is_mapped_only_as_a_layer(layer, fits):
    group = metadata.parse(text(x=linear(0, 1, 0), snap=segment(0, 1, 'type = "thin"\nexternal_origin = "x"')))
    assert tables.matches_metadata(table("0 10 linear 8:0 100"), LvmUuid("g1", "xid", layer), {A: "aa"}, group) is fits


def test_a_thin_volume_is_made_of_its_pool():
    assert [part.name for part in GROUP.parts(GROUP.volumes["thin"])] == ["thin", "pool", "data"]


@given(st.lists(st.tuples(st.integers(1, 9), st.integers(0, 99)), min_size=1, max_size=6))
def test_segments_are_read_as_they_were_written(pieces):
    starts = [sum(count for count, _ in pieces[:n]) for n in range(len(pieces))]
    rows = [(start, *piece) for start, piece in zip(starts, pieces, strict=True)]
    found = metadata.parse(text(x="".join(linear(*row) for row in rows))).volumes["x"].segments
    assert list(found) == [(10 * start, 10 * count, 0, (("aa", 100 + 10 * first),)) for start, count, first in rows]


@given(st.integers(0, len(TEXT)), st.integers(0, 60), st.text('{}[]"=#\\\n,x1', max_size=8))
def test_a_damaged_text_is_read_or_called_bad(at, cut, put):
    with contextlib.suppress(metadata.BadMetadata):
        assert metadata.parse(TEXT[:at] + put.encode() + TEXT[at + cut :]).name


@given(
    st.sampled_from(["linear", "striped", "mirror"]),
    st.lists(st.sampled_from(["0", "1", "2", "8:0", "core", "-1", "x"])),
)
def test_any_parameters_give_extents(kind, words):
    found = tables.mapped_segments([DmTarget(0, 8, kind, " ".join(words).encode())])
    assert all(length > 0 for _, length in tables.extents_on(found, A, (0, 99)))


SOME = st.lists(st.tuples(st.integers(0, 40), st.integers(0, 9)), max_size=5)


@given(SOME, SOME)
def test_extents_behave_as_sets_of_sectors(one, other):
    left, right = ({n for start, length in each for n in range(start, start + length)} for each in (one, other))
    one, other = extents.union(one), extents.union(other)
    assert (extents.overlap(one, other), extents.within(one, other)) == (bool(left & right), left <= right)
    assert extents.parse(extents.show(one)) == one


ALL = " ".join(GROUP.volumes)


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("/sbin/lvremove -f vg/x other/wide", "x"),
        ("lvm lvremove /dev//vg/x /dev/mapper/vg-wide", "x wide"),
        ("lvremove -fyAn x", "x"),  # with LVM_VG_NAME
        ("lvremove --devicesfile '' vg/x --no-udev-sync --config devices{issue_discards=1} vg/wide", "x wide"),
        ("lvremove vg", ALL),
        ("lvreduce -L 1G -n vg/x", "x"),
        ("lvresize -L-1G vg/x", "x"),
        ("lvresize -L 16777216b -f vg/x --fs=ignore", "x"),
        ("lvresize --size=+1G vg/x", ""),
        ("lvresize -fl +100%FREE vg/x", ""),
        ("lvextend -L 1G vg/x", ""),
        ("lvextend --usepolicies '' vg/pool", ""),  # as /proc shows --use-policies
        ("lvcreate -n x -L 1G vg", ""),
        ("lvcreate -aly -Wy --yes --size 8k --name n --setautoactivation n --addtag pve-vm-100 vg @fast", ""),
        ("lvcreate --name n -L 1K --type snapshot --virtualsize 8K other", ""),
        ("lvcreate -V 1G --thinpool pool vg", "pool"),
        ("lvcreate -ky -K -ay --thin vg/pool -V 8M -n n", "pool"),
        ("lvcreate -sL1G x", "x"),
        ("lvcreate --type writecache --cachevol '' x -L8M -n n vg", "x"),  # as /proc shows --cache-vol
        ("lvcreate --thinpool '' pool -V1G -n t vg", "pool"),
        ("lvcreate --type thin --thinpool vg/pool -n s x", "x pool"),
        ("lvcreate -T -n vg/s x", "x"),
        ("lvcreate -H -L8M -n vg/fast x", "x"),
        ("lvcreate --type raid1 -L8M x", ""),  # in the group x
        ("lvcreate --snapshot --thinpool pool vg/x -n n -ky -an", "x pool"),
        ("lvconvert --type thin-pool --poolmetadata x vg/wide /dev/mapper/vg", "wide x"),
        ("lvconvert --thinp vg/x", "x"),
        ("lvconvert --thinpool '' x vg/wide", "x wide"),  # as /proc shows --thin-pool
        ("lvconvert -s vg/x wide", "x wide"),
        ("lvconvert --merge vg", ALL),
        ("lvchange --addtag a @b -S size>1", ""),
        ("lvchange --setactivationskip p y vg/x", ""),  # as /proc shows --set-activation-skip
        ("lvchange -pr -ky vg/x", "x"),
        ("pvmove --name=x /dev/sda", "x"),
        ("pvmove --abort -n x /dev/sda", "pvmove0"),
        ("lvm lvpoll --interval 15 --polloperation pvmove vg/pvmove0 -An", "pvmove0"),
        ("(lvm2) '' -b /dev/sda", ""),
        ("(lv pvmove -b --abort", "pvmove0"),
        ("/usr/sbin/dmeventd -f", ""),
        ("vgsplit -n wide vg new", "wide x pvmove0 origin cow data"),
        ("vgmerge vg other", ""),
        ("vgmerge other vg", ALL),
        ("vgremove vg", ALL),
        ("vgreduce --removemissing vg", ""),
        ("vgchange --addtag pacemaker vg", ""),
        ("lvm vgchange -aay --autoactivation event vg", ""),
        ("pvresize -y /dev/sda --setphysicalvolumesize 1024B", ""),
    ],
)
def test_a_command_names_what_it_removes_or_rebuilds(line, named):
    command = LvmCommand.parse(shlex.split(line))
    assert not command.unparsed_part() and [volume.name for volume in command.affected_volumes(GROUP)] == named.split()


@pytest.mark.parametrize(
    ("line", "doubt"),
    [
        ("lvremove -fS name=x vg/wide", "lvremove -S"),
        ("vgremove --sel vg_name=vg", "vgremove --sel"),
        ("lvremove vg/wide @old", "lvremove @old"),
        ("lvconvert --merge vg/cow @old", "lvconvert @old"),
        ("lvchange --resync -S name=x", "lvchange --select"),
        ("lvremove --config 'devices/dir=\"/d\"' vg/wide", "lvremove --config"),
        ("lvremove /d/vg/x", "lvremove /d/vg/x"),
        ("lvchange -- vg/x --resync", "lvchange --resync"),
        ("lvextend --of-tomorrow vg/x", "lvextend --oftomorrow"),
        ("vgreduce -f --removem vg", "vgreduce --removemissing --force"),
        ("vgchange -u vg", "vgchange -u"),
        ("vgchange --systemid me vg", "vgchange --systemid"),
        ("vgmerge -l a b c", "vgmerge"),
        ("vgcfgrestore vg", "vgcfgrestore"),
        ("vgexport vg", "vgexport"),
        ("pvck --repair -f text /dev/sda", "pvck"),
        ("lvm ./lvextend", "lvm"),
        ("lvm", "lvm"),
        ("(lv", "lvm"),
        ("", "lvm"),
    ],
)
def test_a_command_that_is_not_understood_whole_needs_all_volumes(line, doubt):
    command = LvmCommand.parse(shlex.split(line))
    assert command.unparsed_part() == doubt and command.affected_volumes(GROUP) == list(GROUP.volumes.values())


@pytest.mark.parametrize(("name", "tied"), [("cow", "cow origin snapshot0"), ("data", "data pool thin"), ("x", "x")])
def test_a_volume_is_tied_to_what_shares_its_parts(name, tied):
    assert sorted(volume.name for volume in GROUP.tied_to([GROUP.volumes[name]])) == tied.split()


def test_a_restore_needs_the_volumes_that_it_changes():
    command = LvmCommand.parse(["vgcfgrestore", "-f", "old", "vg"])
    now = metadata.parse(text(same=linear(0, 1, 0), grown=linear(0, 2, 1), new=linear(0, 1, 5)))
    old = metadata.parse(text(same=linear(0, 1, 0), grown=linear(0, 1, 1), lost=linear(0, 1, 9)))
    assert [volume.name for volume in command.affected_volumes(now, backup=old)] == ["grown", "new"]
    assert len(command.affected_volumes(now)) == 3


WORDS = ["vg/x", "vg", "x", "@t", "/dev/sda", "-n", "-L", "+1", "-f", "--", "", "-s", "--abort", "--merge"]


@given(st.sampled_from(sorted(options.KNOWN)), st.lists(st.sampled_from(WORDS) | st.text()))
def test_an_unknown_option_or_a_tag_never_makes_a_command_need_less(name, words):
    assert set(LvmCommand(name, words).affected_volumes(GROUP)) <= set(GROUP.volumes.values())
    assert len(LvmCommand(name, ["--unknown", *words]).affected_volumes(GROUP)) == len(GROUP.volumes)
    assert len(LvmCommand("lvremove", ["@t", *words]).affected_volumes(GROUP)) == len(GROUP.volumes)


@given(st.lists(st.text() | st.sampled_from(["lvm", "pvmove", "-n", "vg/x", "-incoming", "-id", "/dev/mapper/"])))
def test_any_command_line_is_understood(line):
    assert set(LvmCommand.parse(line).affected_volumes(GROUP)) <= set(GROUP.volumes.values())
    assert GuestProcess.from_command_line("kvm", line).heir_name.isprintable()
