# SPDX-License-Identifier: GPL-2.0-or-later
"""The kubelet's paths lead to their volumes, and the records of the Kubernetes store are read whole or not at all."""

from __future__ import annotations

import contextlib
import hashlib
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.clean_release import CleanRelease
from enforcer.model.disks.resource import Mode, ResourceId
from enforcer.model.lease import Holder, Lease
from enforcer.stores.kubernetes import clean_releases
from enforcer.stores.kubernetes.objects import StoredObject, name_of
from enforcer.stores.kubernetes.records import DiskLease, NodeDisk, NodeSession, StoreState, write_lease
from enforcer.stores.kubernetes.workloads.volume_paths import keys_of, parse_paths
from enforcer.util.errors import StoreUnavailable

UID = "0c5e7f3a-9d41-4b6e-8a21-5f0d3c7b9e12"
IQN = "iqn.2026-01.org.example:array-1"
SHA = hashlib.sha256(b"pool/vol").hexdigest()
CSI = {"csi": {"driver": "san.example", "volumeHandle": "pool/vol"}}
ISCSI = {"iscsi": {"iqn": IQN, "lun": 1}}
PLUGINS = "/data/kubelet/plugins/kubernetes.io"


@pytest.mark.parametrize(
    ("path", "spec"),
    [
        (f"{PLUGINS}/csi/san.example/{SHA}/globalmount", CSI),
        (f"{PLUGINS}/csi/san.example/{SHA}/globalmount/pool-vol", CSI),
        (f"{PLUGINS}/csi/volumeDevices/pv/dev/{UID}", CSI),
        (f"{PLUGINS}/csi/volumeDevices/publish/pv/{UID}", CSI),
        (f"{PLUGINS}/csi/volumeDevices/staging/pv/block_device", CSI),
        (f"/data/kubelet/pods/{UID}/volumes/kubernetes.io~csi/pv/mount", CSI),
        (f"{PLUGINS}/iscsi/iface-default/array-a.example:3260-{IQN}-lun-1", ISCSI),
        (f"{PLUGINS}/iscsi/volumeDevices/iface-default/[2001:db8::1]:3260-{IQN}-lun-1/{UID}", ISCSI),
        (f"/dev/disk/by-path/ip-192.0.2.1:3260-iscsi-{IQN}-lun-1", ISCSI),
        (f"{PLUGINS}/fc/500a01-500a02-lun-2", {"fc": {"targetWWNs": ["500a01", "500a02"], "lun": 2}}),
        (f"{PLUGINS}/fc/volumeDevices/3600a_1/{UID}", {"fc": {"wwids": ["3600a 1"]}}),
        (f"{PLUGINS}/local-volume/mounts/pv", {"local": {}}),
        (f"{PLUGINS}~local-volume/volumeDevices/pv/{UID}", {"local": {}}),
    ],
)
def test_a_path_of_the_kubelet_names_its_volume_and_no_other(path, spec):
    named = parse_paths(["mount", "/dev/sdb", path])
    assert named.keys & keys_of("pv", spec)
    assert named.pods == ({UID} if UID in path else set())
    for other in ("dev", "mount", "plugins", "publish", "staging", "csi"):
        assert not named.keys & keys_of(other, {"iscsi": {"iqn": IQN, "lun": 11}, "csi": {"volumeHandle": "pool"}})


@given(st.lists(st.sampled_from([PLUGINS, "/csi", "/iscsi", "/fc", "/volumeDevices", f"/{UID}", "/"]) | st.text()))
def test_any_path_names_one_volume_at_most(pieces):
    assert len(parse_paths(["".join(pieces)]).keys) <= 1


@given(st.text(), st.text())
def test_each_text_has_a_name_of_its_own_that_kubernetes_takes(one, other):
    assert re.fullmatch(r"[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?", name_of(one))
    assert (name_of(one) == name_of(other)) == (one == other)
    assert name_of(name_of(one)) != name_of(one) or name_of(one) == one


def stored(spec):
    return StoredObject("Kind", "wwn-a", 1, {"name": "wwn-a"}, spec)


HOLDERS = st.builds(Holder, st.text(), st.text(), st.text())
RESOURCES = st.builds(ResourceId, st.just("wwn-a"), st.lists(st.text(), max_size=2).map(tuple))
FACTS = st.dictionaries(st.text(), st.text(), max_size=2)
LEASES = st.builds(Lease, RESOURCES, st.sampled_from(Mode), HOLDERS, st.integers(0, 1 << 61), st.text(), facts=FACTS)


@given(st.lists(LEASES, max_size=3, unique_by=lambda lease: lease.token))
def test_leases_are_read_as_they_were_written(leases):
    spec = DiskLease.read(stored({})).spec_with(leases)
    assert list(DiskLease.read(stored(spec)).leases) == sorted(leases, key=lambda lease: lease.token)


LEASE = write_lease(Lease(ResourceId("wwn-a"), Mode.EX, Holder("n", "b", "s"), 7, "then"))
KEYS = [*LEASE, "extents", "handover", "holders", "beat", "after", "fenced", "at", "luns", "uses", "copies", "report"]
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(KEYS), inner, max_size=3),
    max_leaves=6,
)


@given(st.dictionaries(st.sampled_from([*KEYS, "base", "stop", "clean"]), JSON, max_size=2))
def test_any_spec_is_read_or_refused(odd):
    leases = {"n": [LEASE | odd]}
    for spec in (odd, {"holders": leases, "copies": leases}):
        for kind in (DiskLease, NodeSession, NodeDisk, StoreState):
            with contextlib.suppress(StoreUnavailable):
                kind.read(stored(spec))


RECORD = CleanRelease(ResourceId("wwn-a", ("p1",)), "n", "then", "ext4 1 2 3", ((2048, 8),))


@given(JSON, st.dictionaries(st.sampled_from([*RECORD.as_json(), "base"]), JSON | st.text(), max_size=2))
def test_a_damaged_record_of_a_clean_release_hides_no_other(odd, changed):
    entry = clean_releases.make_entry(RECORD, 0)
    assert clean_releases.read({"clean": odd}) == []
    assert clean_releases.read({"clean": [odd, entry | changed, entry]}, 0)[-1] == RECORD


def test_a_lease_of_a_later_version_is_written_back_with_its_unknown_keys():
    disk = DiskLease.read(stored({"holders": {"n": [LEASE | {"later": 1}]}}))
    assert disk.spec_with(disk.leases)["holders"] == {"n": [LEASE | {"later": 1}]}
