# SPDX-License-Identifier: GPL-2.0-or-later
"""The unit tests leave no files in memory."""

import shutil
from pathlib import Path

import lab_memory


def test_a_run_removes_its_own_folder_and_that_of_a_killed_run_but_not_one_in_use(tmp_path):
    with lab_memory.folder(tmp_path) as first:
        used = Path(first).parent
        shutil.copytree(used, f"{used}-killed")
        with lab_memory.folder(tmp_path):
            pass
        assert list(tmp_path.iterdir()) == [used]
    assert list(tmp_path.iterdir()) == []
