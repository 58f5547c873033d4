# SPDX-License-Identifier: GPL-2.0-or-later
"""fstab is read as libmount reads it. The real findmnt is the judge."""

from __future__ import annotations

import os
import random
import re
import subprocess

import pytest

from enforcer.linux import fstab

NAMES = (
    *(b"/dev/sdb", b"/srv/db/", b"/srv/a\\040b", b"/a\\011b\\012c", b"/a\\134040", b"/a\\\\b", b"/a\\04", b"/a\\089"),
    *(b"/caf\xe9", b"/caf\xc3\xa9", b"/caf\\351", b"/a#b", b"#", b"/a\x0bb", b"/a\xc2\xa0b", b"/a\\000b", b"/[a]*"),
    *(b'LABEL="my\\040disk"', b'LABEL="my disk"', b"UUID='1-2'", b"ID=wwn-0x1", b"none", b"\xef\xbb\xbf/dev/sdc"),
)
TYPES = (b"xfs", b"auto", b"ext4,xfs", b"swap", b"fuse.a\\040b")
OPTIONS = (b"defaults", b"ro,noauto", b'context="a,b",ro', b"x-a=b\\040c", b"#")
NUMBERS = (b"0", b"0", b"1", b"2", b"-1", b"+2", b"02", b"x", b"1x", b"#")


def test_random_files_give_the_entries_and_the_bad_lines_that_findmnt_finds(tmp_path):
    chance = random.Random(1)
    lines = []
    for _ in range(2000):
        fields = [chance.choice(each) for each in (NAMES, NAMES, TYPES, OPTIONS, NUMBERS, NUMBERS, NAMES)]
        line = chance.choice((b" ", b"\t", b" \t ")).join(fields[: chance.randrange(8)])
        lines.append(chance.choice((b"", b"", b" \t")) + line + chance.choice((b"", b"", b" ", b"\r", b" \r")))
    file = tmp_path / "fstab"
    file.write_bytes(b"\n".join([*lines, b"/dev/last /without/newline xfs"]))
    columns = "SOURCE,TARGET,FSTYPE,OPTIONS,FREQ,PASSNO"
    command = ["findmnt", "--fstab", "--tab-file", file, "--raw", "--noheadings", "--output", columns]
    real = subprocess.run(command, capture_output=True, check=True, env={**os.environ, "LC_ALL": "C"})

    def decoded(field):
        return os.fsdecode(re.sub(rb"\\x(..)", lambda match: bytes([int(match[1], 16)]), field))

    table = fstab.read(file)
    assert [[*map(str, each[1:])] for each in table.entries] == [
        [*map(decoded, line.split(b" "))] for line in real.stdout.splitlines()
    ]
    assert [each.line for each in table.bad_lines] == [*map(int, re.findall(rb"at line (\d+)", real.stderr))]
    assert min(len(table.entries), len(table.bad_lines)) > 400


def test_a_bad_line_is_named_with_file_line_and_remedy():
    table = fstab.parse(b"# disks\n/dev/sdb /srv/my disk xfs defaults 0 0\n/dev/sdc /srv\n/dev/sdd /\0 xfs\n")
    assert [str(each).split(": ")[0] for each in table.bad_lines] == ["/etc/fstab:2", "/etc/fstab:3", "/etc/fstab:4"]
    assert r"\040" in str(table.bad_lines[0]) and not table.entries


@pytest.mark.parametrize(
    ("source", "path"),
    [
        (rb'LABEL="my\040disk"', r"/dev/disk/by-label/my\x20disk"),
        (b"UUID='1-2'", "/dev/disk/by-uuid/1-2"),
        (b"PARTLABEL=/srv/[a]*", r"/dev/disk/by-partlabel/\x2fsrv\x2f\x5ba\x5d\x2a"),
        (b"PARTUUID=1a-01", "/dev/disk/by-partuuid/1a-01"),
        (b"ID=wwn-0x1", "/dev/disk/by-id/wwn-0x1"),
        (b"LABEL=caf\xc3\xa9\xe9", "/dev/disk/by-label/café\\xe9"),
        (b'LABEL="open', 'LABEL="open'),
        (b"label=a", "label=a"),
        (b"/dev/a=b", "/dev/a=b"),
    ],
)
def test_a_tag_leads_to_the_link_of_udev(source, path):
    assert fstab.parse(source + b" /srv xfs").entries[0].path == path


def test_options_end_at_commas_outside_quotes_and_mount_points_lose_spare_slashes():
    (entry,) = fstab.parse(b'/dev/sdb //srv//db/ xfs context="a,bind,b",ro,x=1,,x=2').entries
    assert [entry.values(name) for name in ("context", "ro", "x", "rw")] == [["a,bind,b"], [""], ["1", "2"], []]
    assert (entry.is_bind, entry.mount_point) == (False, "/srv/db")


def test_a_name_is_a_mount_point_before_it_is_a_source_and_links_are_followed(tmp_path):
    (tmp_path / "link").symlink_to("/srv/c")
    table = fstab.parse(b"/srv/b /srv/a none bind\n/dev/sdb /srv/b/ xfs\nLABEL='c' /srv/c xfs\n/dev/sdd none swap")
    names = ("/srv/b", "/dev/sdb", "LABEL=c", "/dev/disk/by-label/c", f"{tmp_path}/link", "/dev/sdd")
    assert [getattr(table.find(name), "line", 0) for name in names] == [2, 2, 3, 3, 3, 0]


def test_mount_and_systemd_each_keep_their_own_escapes_and_bad_lines():
    data = b"/dev/a /b\\\\c\\101\\040d xfs\r\n/dev/two /fields\n/dev/e /f xfs\0ro\n  # a comment\nalone\n"
    table = fstab.parse(data)
    assert [each.target for each in table.entries] == ["/b\\\\cA d"]
    assert [each.line for each in table.bad_lines] == [2, 3, 5]
    found = {number: values[1:3] for number, _, values in fstab.parse_as_systemd(data)}
    assert found == {1: ["/b\\c\\101 d", "xfs"], 2: ["/fields", ""], 3: ["/f", "xfs"]}
