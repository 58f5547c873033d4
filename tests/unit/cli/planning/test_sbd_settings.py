# SPDX-License-Identifier: GPL-2.0-or-later
"""The devices in the settings of sbd, as sites write them."""

from __future__ import annotations

import shlex
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.cli.planning.sbd_settings import SbdDevice, UnclearSbdLine, parse


@pytest.mark.parametrize(
    "text",
    [
        'SBD_DEVICE="/dev/a;/dev/b"',
        "SBD_DEVICE='/dev/a;/dev/b;'\n",
        "SBD_DEVICE=/dev/a;/dev/b\n",
        "SBD_DEVICE=/dev/a\\;/dev/b # two\n",
        '\ufeffSBD_DEVICE=" /dev/a ; /dev/b "\r\nSBD_PACEMAKER=yes\r\n',
        '  export SBD_DEVICE="/dev/a;/dev/b"  # it\'s "two"\nexport SBD_DEVICE\n',
        'SBD_DEVICE = "/dev/a;/dev/b"\n',
        'SBD_DEVICE="/dev/a;\\\n/dev/b"\n',
        'SBD_DEVICE="/dev/a;\n  /dev/b"\n',
        "SBD_DEVICE=/dev/a;\\\r\n/dev/b\r\n",
        'SBD_DEVICE="/dev/a";"/dev/b"\n',
        'SBD_DEVICE=/dev/a\nSBD_DEVICE+=";/dev/b"\n',
        'SBD_DEVICE=/dev/old\nSBD_DEVICE="/dev/a;/dev/b"\n#SBD_DEVICE=/dev/c\n;SBD_DEVICE=/dev/d\nOLD_SBD_DEVICE=/e',
        "NOTE=it's\nSBD_DEVICE='/dev/a;/dev/b'\n",
        'SBD_DEVICE="/dev/a;/dev/b"; export SBD_DEVICE\n',
        "SBD_DEVICE='/dev/a;/dev/b' ;export SBD_DEVICE SBD_OPTS; # both\n",
        'SBD_DEVICE="/dev/a"\nSBD_DEVICE="$SBD_DEVICE;/dev/b"\n',
        'DIR=/dev; export DIR\nSBD_DEVICE=$DIR/a";${DIR}/b"\nDIR=/later\n',
        'SBD_OPTS="-d /dev/a"\nSBD_OPTS="$SBD_OPTS -d /dev/b"\n',
        'SBD_OPTS="-W -d /dev/a -n node-d -Pd/dev/b"\n',
    ],
)
def test_each_form_names_both_devices(text):
    assert [getattr(each, "path", each) for each in parse(text.encode())] == ["/dev/a", "/dev/b"]


@pytest.mark.parametrize(
    "text",
    ["", '#SBD_DEVICE=""', 'SBD_DEVICE=/dev/a\nSBD_DEVICE=""', "SBD_DEVICE= # none", 'X="\nSBD_DEVICE=/dev/a\n"'],
)
def test_sbd_without_a_disk_names_none(text):
    assert list(parse(text.encode())) == []


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ('SBD_DEVICE="/dev/a', "quote is not closed"),
        ('SBD_DEVICE="$DISKS/a"', "write the path itself"),
        ("SBD_DEVICE='/dev/$X'", "write the path itself"),
        ('SBD_DEVICE="/dev/\\$X"', "write the path itself"),
        ("SBD_DEVICE=`reboot`", "write the path itself"),
        ('SBD_DEVICE="/dev/a /dev/b"', '";" between them'),
        ("SBD_DEVICE=sdb", "whole paths"),
        (": ${SBD_DEVICE:=/dev/a}", "not a plain assignment"),
    ],
)
def test_an_uncertain_value_has_its_line_and_a_remedy(line, why):
    (found,) = parse(f'# sbd\r\nX="a\nb"\n{line}\nSBD_PACEMAKER=yes\n'.encode())
    assert isinstance(found, UnclearSbdLine) and found.line == 4 and why in found.why


@given(st.lists(st.text("ab-_.:#=\\*é", min_size=1).map("/dev/".__add__), min_size=1, max_size=3), st.integers(0, 2))
def test_it_reads_what_a_shell_reads(paths, form):
    value = ";".join(paths)
    forms = (shlex.quote(value), '"' + value.replace("\\", "\\\\") + '"', "".join("\\" + each for each in value))
    text = f"SBD_DEVICE={forms[form]} # disks\n".encode()
    shell = subprocess.run(["sh"], input=text + b'printf %s "$SBD_DEVICE"', capture_output=True, check=True)
    assert list(parse(text)) == [SbdDevice(1, path) for path in shell.stdout.decode().split(";")]


@given(st.lists(st.sampled_from([b"SBD_DEVICE=", b"SBD_OPTS=-d", b"/a", *(bytes([x]) for x in b"\"'\\\n\r #;\0\xff")])))
def test_any_bytes_give_whole_paths_or_warnings(pieces):
    assert all(isinstance(each, UnclearSbdLine) or each.path.startswith("/") for each in parse(b"".join(pieces)))


def test_a_value_that_doubles_on_each_line_ends_in_a_warning():
    (found,) = parse(b"A=a\n" + b"A=$A$A\n" * 100 + b"SBD_DEVICE=/$A")
    assert isinstance(found, UnclearSbdLine)
