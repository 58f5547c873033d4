# SPDX-License-Identifier: GPL-2.0-or-later
"""The drop-in of ``setup --pair`` names the real sanlock 3.8.5 under the real systemd."""

import shlex
from pathlib import Path

import lab_sanlock_name
import lab_systemd
import pytest

from tools.lab.servers.sanlock import program


@pytest.mark.thorough
@pytest.mark.skipif(not lab_systemd.possible(), reason="systemd cannot run here in a namespace")
def test_sanlock_gets_the_name_of_the_hardware_at_each_start_or_else_a_random_one(tmp_path):
    (tmp_path / "sanlock").write_text(f'#!/bin/sh\nexec {shlex.join(program("bookworm"))} "$@"\n')
    (tmp_path / "sanlock").chmod(0o755)
    more = 'Environment="sanlock_opts=-D -w 0 -h 0 -l 0" SANLOCK_PRIVILEGED=0\nKillSignal=SIGKILL'
    units = {"sanlock.service": lab_systemd.service(f"{tmp_path}/sanlock daemon $sanlock_opts", more=more)}
    names = lab_systemd.play(Path(lab_sanlock_name.__file__), "names", tmp_path, units)
    assert names[:2] == list(lab_sanlock_name.UUIDS) and len(set(names)) == 4
