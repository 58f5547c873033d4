# SPDX-License-Identifier: GPL-2.0-or-later
"""The system ID that is learnt from LVM's files is the one that ``lvm systemid`` prints for the same files."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from enforcer.storage.marks import system_id


def lvm_says(directory: Path) -> str:
    """It reads its settings and no device."""
    environment = os.environ | {
        "PATH": f"{os.environ.get('PATH', '')}:/usr/sbin",
        "LVM_SYSTEM_DIR": str(directory),
        "LVM_SUPPRESS_FD_WARNINGS": "1",
        "LC_ALL": "C.UTF-8",
    }
    done = subprocess.run(["lvm", "systemid"], env=environment, capture_output=True, text=True, timeout=30, check=False)
    return done.stdout.partition("system ID:")[2].strip()


def ours(directory: Path) -> str:
    return "".join(system_id.read_system_ids(Path("/"), os.uname().nodename, str(directory)).ids)


FILE = 'global { system_id_source = "file" system_id_file = "DIR/id" }'
LOCAL = 'global { system_id_source = "lvmlocal" }'


@pytest.mark.parametrize(
    "files",
    [
        {"lvm.conf": ""},
        {"lvm.conf": 'global { system_id_source = "none" }'},
        {"lvm.conf": 'global { system_id_source = "uname" }'},
        {"lvm.conf": 'global { system_id_source = "UName" }'},
        {"lvm.conf": 'global { system_id_source = "appmachineid" }'},
        {"lvm.conf": 'global { system_id_source = "AppMachineID" }'},
        {"lvm.conf": 'global { system_id_source = "machineid" }'},
        {"lvm.conf": 'global { system_id_source = "machine-id" }'},
        {"lvm.conf": 'global { system_id_source = "machineid" etc = "DIR" }', "machine-id": "# mine\nabc\n"},
        {"lvm.conf": FILE, "id": "\n# ours\n\n  -node 1! # the first\nnode-2\n"},
        {"lvm.conf": FILE, "id": "localhost\nnode-3"},
        {"lvm.conf": FILE, "id": "# nothing\n"},
        {"lvm.conf": LOCAL, "lvmlocal.conf": 'local {\n\tsystem_id = "my id!"\n}'},
        {"lvm.conf": LOCAL, "lvmlocal.conf": f"local/system_id = '{'a' * 200}'"},
        {"lvm.conf": LOCAL, "lvmlocal.conf": 'local { system_id = "localhost7" }'},
        {"lvm.conf": LOCAL, "lvmlocal.conf": "local { system_id = 17 }"},
    ],
    ids=str,
)
def test_each_source(tmp_path: Path, files: dict[str, str]) -> None:
    same(tmp_path, files)


@pytest.mark.parametrize(
    "files",
    [
        {"lvm.conf": 'system_id_source = "uname"'},
        {"lvm.conf": '# global { system_id_source = "uname" }'},
        {"lvm.conf": 'global/system_id_source="uname"'},
        {"lvm.conf": '"global" { "system_id_source" = [ "uname", "none" ] }'},
        {"lvm.conf": "global { system_id_source = uname }"},
        {"lvm.conf": 'global { system_id_source = "uname" '},
        {"lvm.conf": LOCAL + ' global { system_id_source = "uname" }', "lvmlocal.conf": 'local/system_id = "a"'},
        {"lvm.conf": 'global/system_id_source = "uname"', "lvmlocal.conf": LOCAL + 'local/system_id = "b"'},
        {"lvm.conf": LOCAL, "lvmlocal.conf": 'local/system_id = "c" nonsense'},
        {"lvm.conf": LOCAL + "tags { @web {} }", "lvm_web.conf": 'local/system_id = "tagged"'},
        {"lvm.conf": LOCAL + "tags { web { host_list = [] } }", "lvm_web.conf": 'local/system_id = "tagged"'},
        {"lvm.conf": LOCAL + "tags { hosttags = 1 }", "lvm_HOST.conf": 'local/system_id = "by-name"'},
        {"lvm.conf": LOCAL + 'tags { web {} } local { tags = ["db"] system_id = "other" }'},
        {"lvm.conf": LOCAL + 'tags { web {} } local { tags = ["@web"] system_id = "mine" }'},
    ],
    ids=str,
)
def test_each_spelling_of_it(tmp_path: Path, files: dict[str, str]) -> None:
    same(tmp_path, files)


def same(directory: Path, files: dict[str, str]) -> None:
    host = os.uname().nodename
    for name, text in files.items():
        (directory / name.replace("HOST", host)).write_text(text.replace("DIR", str(directory)))
    printed = lvm_says(directory)
    assert ours(directory) == ("" if printed.strip("0") in ("", "uninitialized") else printed)
