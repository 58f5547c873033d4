# SPDX-License-Identifier: GPL-2.0-or-later
"""The API server passes on the words of its full etcd."""

from enforcer.stores.kubernetes.connection import api


def test_the_refusal_has_the_remedy_for_a_full_etcd():
    full, other = (
        api._refusal_error(500, {"message": said}, api.ROOT)
        for said in ("etcdserver: mvcc: database space exceeded", "boom")
    )
    assert "etcd is full" in str(full) and "alarm disarm" in full.hint and other.hint == api.DIAGNOSE_HINT
