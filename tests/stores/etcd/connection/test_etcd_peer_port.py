# SPDX-License-Identifier: GPL-2.0-or-later
"""etcd's peer port in the place of its client port."""

import pytest

from enforcer import settings
from enforcer.cli.setup import etcd_checks
from enforcer.util.errors import StoreUnavailable


def test_setup_names_the_peer_port_and_the_client_url(etcd, tmp_path):
    def visit(*urls):
        text = f"[paths]\nstate_dir = '{tmp_path}'\n[store]\nkind = 'etcd'\nendpoints = {[*urls]}"
        return etcd_checks.read_store(settings.parse(text))

    peer = etcd.command[etcd.command.index("--listen-peer-urls") + 1]
    with pytest.raises(StoreUnavailable, match="is etcd's peer port") as raised:
        visit(peer)
    assert etcd.url in raised.value.hint
    assert "not a client port" in visit(peer, etcd.url).silent[peer]
