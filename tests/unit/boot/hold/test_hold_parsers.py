# SPDX-License-Identifier: GPL-2.0-or-later
"""The readers of the hold: its list and memory, an initramfs, mdadm.conf, and the labels of disks."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
import os
import re
import shutil
import stat
import subprocess
from dataclasses import asdict

import pytest
from hypothesis import example, given, seed
from hypothesis import strategies as st
from lab_hold import ARRAY, THIN

from enforcer.boot.fstab import layers
from enforcer.boot.hold import hold_list, initramfs, md_settings, members, plan
from enforcer.boot.hold.hold_list import DeviceKeys, HoldList, HoldVerdict
from enforcer.boot.hold.initramfs import BadImage
from enforcer.model.disks.resource import Device, DevNum
from tools.rig import labels
from tools.rig.disks import Disks
from tools.rig.initramfs import archive


def mixed(*pieces, most=8):
    return st.lists(st.sampled_from(pieces), min_size=1, max_size=most).map("".join)


WORD = st.text("a*?[]!'\"\\$`;#=ü", min_size=1, max_size=5) | st.sampled_from(["$(echo)", "rules=a"])
WORDS = st.lists(WORD, max_size=2).map(tuple)
RULES = st.lists(st.builds("{}:{}".format, st.sampled_from(HoldVerdict), WORD), max_size=3).map(tuple)
LISTINGS = st.builds(HoldList, **{**dict.fromkeys(asdict(HoldList()), WORDS), "rules": RULES})
KEYS = st.sampled_from(["disks", "own", "lines", "lun", "names", "volume_names", "entries", "rules"])
JSON = st.recursive(st.none() | st.integers() | KEYS, lambda x: st.lists(x) | st.dictionaries(KEYS, x), max_leaves=8)
FILES = st.dictionaries(mixed("etc/a", "b", "c d", most=2), st.binary(max_size=9), max_size=3)
PACKERS = [bytes, gzip.compress, bz2.compress, lambda data: lzma.compress(data, preset=0, check=lzma.CHECK_CRC32)]
WANTED = re.compile("etc/.*")


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    return tmp_path_factory.mktemp("parsers")


def read(place, data):
    (place / "image").write_bytes(data)
    return initramfs.read(place / "image", WANTED)


@seed(1)
@given(LISTINGS)
def test_python_and_a_shell_read_from_a_list_the_words_that_were_written(written):
    show = "".join(f'printf "%s\\0" "${name}"\n' for name in asdict(written))
    said = subprocess.run(["sh"], input=os.fsencode(written.text() + show), capture_output=True, check=True)
    assert [tuple(each.split()) for each in os.fsdecode(said.stdout).split("\0")[:-1]] == [*asdict(written).values()]
    assert hold_list.parse(written.text()) == written and not said.stderr


@seed(1)
@example("rules=\\")
@example("rules='later:* hold:['\nlater=1")
@given(mixed("rules=", "\n", "hold:", "other:", *"'\"\\*[] a", most=12))
def test_any_text_is_a_list_that_can_judge(text):
    assert hold_list.parse(text).verdict(DeviceKeys("a/0/fc", "a")) in HoldVerdict


@seed(1)
@given(WORD, WORDS, RULES)
def test_the_memory_is_read_as_it_was_stored(word, words, rules):
    disk = plan.RememberedDisk(word, words, (word,), HoldList(rules, exempt=words))
    memory = plan.HoldMemory({word: disk}, {word: HoldList(rules, system=words)})
    assert plan.parse_memory(json.loads(json.dumps(memory.as_json()))) == memory


@seed(1)
@given(st.binary(max_size=8) | JSON.map(lambda value: json.dumps(value).encode()))
def test_no_content_of_the_stored_file_raises_an_error(place, data):
    (place / layers.FILE).parent.mkdir(parents=True, exist_ok=True)
    (place / layers.FILE).write_bytes(data)
    assert all(isinstance(each, layers.HeldLayer) for found in layers.read(place).values() for each in found)
    assert isinstance(plan.parse_memory(layers.read_file(place)), plan.HoldMemory)


@seed(1)
@given(st.lists(FILES, max_size=2), FILES, st.sampled_from(PACKERS), st.sampled_from([0, 4, 512]))
def test_the_last_archive_of_an_image_wins_whether_it_is_compressed_or_not(place, first, last, pack, padding):
    image = b"".join(archive(files) + bytes(padding) for files in first) + pack(archive(last) + bytes(padding))
    every = {name: data for files in (*first, last) for name, data in files.items() if WANTED.fullmatch(name)}
    assert read(place, image) == every


@pytest.mark.parametrize("packer", ["cat", "zstd", "lz4 -l", "lzop", "xz -0 --format=lzma"])
def test_an_image_of_the_real_tools_is_read_also_with_a_boot_configuration(tmp_path, packer):
    if not all(map(shutil.which, ("cpio", packer.split()[0]))):
        pytest.skip(f"cpio or {packer} is not installed")
    make = f"mkdir etc; echo text > etc/a; ln -s a etc/link; find ./etc | cpio --quiet -o -H newc | {packer}"
    image = subprocess.check_output(make, shell=True, cwd=tmp_path)
    for end in (b"", b"kernel.quiet\n\0\0\0" + bytes(8) + b"#BOOTCONFIG\n"):
        assert read(tmp_path, image + end) == {"etc/a": b"text\n", "etc/link": b""}


@seed(1)
@example(bytes, 119.5 / 364)  # between two entries
@given(st.sampled_from(PACKERS[:2]), st.floats(0, 1))
def test_an_image_that_is_cut_never_passes_for_one_with_fewer_files(place, pack, share):
    files = {"etc/a": b"one", "etc/b": b"two"}
    image = pack(archive(files))
    try:
        assert read(place, image[: 1 + int(share * len(image))]) == files
    except BadImage:
        assert share < 1


@seed(1)
@given(st.sampled_from([b"", b"070701", b"070701" + b"F" * 104, b"\x1f\x8b", archive({})]), st.binary().filter(any))
def test_garbage_is_a_bad_image(place, start, rest):
    with pytest.raises(BadImage):
        read(place, start + rest)


@pytest.mark.parametrize("packer", ["lz4", "lzip", "pzstd"])
def test_a_format_that_only_logs_may_have_makes_a_bad_image(place, packer):
    if not shutil.which(packer):
        pytest.skip(f"{packer} is not installed")
    with pytest.raises(BadImage, match="its format is unknown"):
        read(place, subprocess.check_output([packer, "-c"], input=archive({"etc/a": b"one"})))


def test_a_directory_is_no_file_and_a_missing_unpacker_makes_a_bad_image(place, monkeypatch):
    assert read(place, archive({"etc/a": b""}, stat.S_IFDIR)) == {}
    monkeypatch.setenv("PATH", str(place))
    with pytest.raises(BadImage, match="gzip"):
        read(place, gzip.compress(archive({})))


@pytest.mark.parametrize(
    ("text", "starts"),
    [
        ("", True),
        ("AUTO -all", False),
        ("aut\n\t-all # +all", False),
        ("#AUTO -all", True),
        ("AUTO +imsm -all", False),
        ("AUTO +1.x -all", True),
        ("AUTO homehost -all", True),
        ("AUTO -all\nARRAY /dev/md0 UUID=11111111:22223333:44445555:55555555", True),
        ("AUTO -all\nARRAY /dev/md0 UUID=99999999:22223333:44445555:55555555", False),
        ('AUTO -all\nARRAY /dev/md0\n name="any:books"', True),
        ("AUTO -all\nARRAY /dev/md0 name=other", False),
        ("AUTO -all\nARRAY /dev/md0 devices=/dev/sd*", True),
        (f"ARRAY <ignore> uuid={ARRAY}", False),
    ],
)
def test_mdadm_starts_an_array_that_a_line_names_or_that_auto_permits(text, starts):
    assert md_settings.parse(text).may_assemble(str(ARRAY), "books") is starts


@seed(1)
@given(mixed("ARRAY ", "AUTO ", "UUID=", "name=", "+all", "\n", *" \t#'\"=-/", most=20))
def test_no_mdadm_conf_keeps_an_array_down_unless_it_says_so(text):
    assert md_settings.parse(text).may_assemble(str(ARRAY), "books")


HEADS = {
    (members.MemberKind.MD, str(ARRAY), "books"): bytes(labels.MD_AT) + labels.md_label(ARRAY.bytes),
    (members.MemberKind.BCACHE, str(ARRAY), ""): bytes(labels.BCACHE_AT) + labels.bcache_label(ARRAY.bytes),
    (members.MemberKind.LVM, "sdaxxx-xxxx-xxxx-xxxx-xxxx-xxxx-xxxxxx", "vg"): labels.group_head("vg", THIN, "sda"),
}


def member(place, head, before=None):
    disks = Disks(place)
    disks.heads[DevNum(8, 0)] = head
    return members.read(disks, Device(DevNum(8, 0), "sda", (), (), size_bytes=1 << 24), before)


def test_a_member_has_the_type_and_uuid_that_blkid_gives_it(place):
    assert [(x.kind, x.uuid, x.name) for x in (member(place, head) for head in HEADS.values())] == [*HEADS]
    assert member(place, labels.ext4_head()) is None


@seed(1)
@given(st.sampled_from([*HEADS.values()]), st.integers(512, 640) | st.integers(4096, 5600), st.binary(max_size=64))
def test_no_bytes_in_a_label_raise_an_error(place, head, at, noise):
    found = member(place, head[:at].ljust(at, b"\0") + noise + head[at + len(noise) :])
    assert found is None or found.uuid


def test_a_group_is_not_forgotten_while_another_node_writes_its_text(place):
    head = labels.group_head("vg", THIN, "sda")
    assert member(place, head[:4100], member(place, head)).name == "vg"
