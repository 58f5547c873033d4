# SPDX-License-Identifier: GPL-2.0-or-later
"""The certificates and the settings of "Three members with TLS" make an etcd that lets only the nodes in."""

from __future__ import annotations

import asyncio
import contextlib
import re
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from lab_waiting import LONG_S

from enforcer.settings import StoreKind, StoreSettings
from enforcer.stores.etcd.preflight import run_preflight
from enforcer.util.errors import StoreUnavailable
from tools.lab import pace, process
from tools.lab.machines.images import CHECKOUT
from tools.lab.servers import etcd
from tools.lab.servers.ports import free_ports
from tools.lab.systems import page

pytestmark = pytest.mark.thorough
PART = page.part((CHECKOUT / "docs/etcd.md").read_text(), "## Three members with TLS")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[StoreSettings]:
    """The members run on three addresses of loopback, with other ports and directories."""
    clients, peers = free_ports(2)
    text = PART.replace("192.0.2.", "127.0.0.").replace(":2379", f":{clients}").replace(":2380", f":{peers}")
    before, variables, _ = re.split(r"```ini\n(.*?)```", text, flags=re.DOTALL)
    for step in page.steps(re.findall(r"```console.*?```", before, re.DOTALL)[0], "docs/etcd.md"):
        subprocess.run(step.text, shell=True, cwd=tmp_path, check=True, capture_output=True)
    with contextlib.ExitStack() as members:
        for number in (1, 2, 3):
            lines = variables.replace("/etc/etcd", str(tmp_path)).replace("/var/lib", f"{tmp_path}/{number}").split()
            lines[:5] = (re.sub(r"(-|0\.0\.)1\b", rf"\g<1>{number}", line) for line in lines[:5])
            members.callback(process.stop, process.start(["env", *lines, etcd.program()], tmp_path / f"{number}.log"))
        endpoints = tuple(f"https://127.0.0.{number}:{clients}" for number in (1, 2, 3))
        files = {"ca": f"{tmp_path}/ca.pem", "cert": f"{tmp_path}/node.pem", "key": f"{tmp_path}/node.key"}
        yield StoreSettings(StoreKind.ETCD, endpoints=endpoints, **files)


def test_each_member_serves_a_node_and_nobody_without_a_certificate(store: StoreSettings, tmp_path: Path) -> None:
    def all_answer() -> bool:
        with contextlib.suppress(StoreUnavailable):
            return not asyncio.run(run_preflight(store, "node-1", tmp_path)).silent
        return False

    pace.until(LONG_S, all_answer, f"a member does not answer: see {tmp_path}/*.log", every_s=0.5)
    with pytest.raises(StoreUnavailable, match="certificate"):
        asyncio.run(run_preflight(replace(store, cert="", key=""), "node-1", tmp_path))
