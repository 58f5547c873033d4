# SPDX-License-Identifier: GPL-2.0-or-later
"""Which services get one more start after a late mount."""

from __future__ import annotations

import pytest

from enforcer.boot.failed_services import FailedServices

FAILED = {"ActiveState": "failed", "InactiveEnterTimestampMonotonic": 20, "UnitFileState": "enabled"}
IDLE = {"ActiveState": "inactive", "UnitFileState": "enabled"}
ACTIVE = {"ActiveState": "active"}
CIB = """<cib><configuration><resources><group>{}</group></resources></configuration>
<status><lrm_resource class="systemd" type="db"/></status></cib>"""


class Units(dict):
    def failed_units(self, masks):
        return [name for name, unit in self.items() if unit["ActiveState"] == "failed"]

    def get(self, unit, key):
        return super().get(unit, IDLE).get(key)


def put(root, path, text=""):
    (root / path).parent.mkdir(parents=True)
    (root / path).write_text(text)


@pytest.mark.parametrize(
    ("unit", "starts"),
    [
        ({}, True),
        ({"UnitFileState": "enabled-runtime"}, True),
        ({"UnitFileState": "generated", "WantedBy": ["multi-user.target"]}, True),
        ({"UnitFileState": "generated"}, False),
        ({"UnitFileState": "static"}, False),
        ({"UnitFileState": "disabled"}, False),
        ({"InactiveEnterTimestampMonotonic": 9}, False),
    ],
)
def test_only_an_enabled_service_that_has_failed_meanwhile_starts(tmp_path, unit, starts):
    units = Units({"db.service": FAILED | unit, "enforcerd.service": FAILED})
    assert FailedServices(units, tmp_path).since(10) == ["db.service"] * starts


def test_a_service_that_never_started_because_of_it_starts_too_but_not_one_that_was_stopped(tmp_path):
    units = Units({"db.service": FAILED | {"RequiredBy": ["app.service", "stopped.service", "site.target"]}})
    units["stopped.service"] = IDLE | {"ConditionTimestampMonotonic": 5}
    assert FailedServices(units, tmp_path).since(10) == ["db.service", "app.service"]


@pytest.mark.parametrize("name", ["pacemaker", "pacemaker_remote", "corosync", "corosync-qdevice", "sbd"])
def test_the_cluster_manager_is_never_started_not_even_through_another_service(tmp_path, name):
    units = Units({"db.service": FAILED | {"Wants": ["site.target"]}, f"{name}.service": FAILED})
    units["site.target"] = ACTIVE | {"Wants": [f"{name}.service"]}
    assert all(FailedServices(units, tmp_path).obstacle(each) for each in (f"{name}.service", "db.service"))
    units[f"{name}.service"] = ACTIVE
    assert not FailedServices(units, tmp_path).obstacle("db.service")


@pytest.mark.parametrize(
    ("resource", "is_managed"),
    [
        ('<primitive class="systemd" type="db"/>', True),
        ('<primitive class="service" type="db.service"/>', True),
        ('<template class="lsb" type="alias"/>', True),
        ('<primitive class="systemd" type="web"/>', False),
    ],
)
def test_a_resource_of_pacemaker_is_never_started(tmp_path, resource, is_managed):
    put(tmp_path, "var/lib/pacemaker/cib/cib.xml", CIB.format(resource))
    units = Units({"db.service": FAILED | {"Names": ["db.service", "alias.service"]}})
    assert bool(FailedServices(units, tmp_path).obstacle("db.service")) == is_managed


def test_a_remote_node_knows_a_resource_by_its_drop_in(tmp_path):
    put(tmp_path, "run/systemd/system/db.service.d/50-pacemaker.conf")
    assert FailedServices(Units({"db.service": FAILED}), tmp_path).obstacle("db.service")


def test_nothing_starts_if_the_resources_are_unknown(tmp_path):
    put(tmp_path, "var/lib/pacemaker/cib/cib.xml", "<cib")
    with pytest.raises(OSError, match="Pacemaker's resources"):
        FailedServices(Units({"db.service": FAILED}), tmp_path).obstacle("db.service")


@pytest.mark.parametrize("key", ["Conflicts", "ConflictedBy"])
def test_no_service_is_stopped(tmp_path, key):
    units = Units({"db.service": FAILED | {"Requires": ["a.service"]}, "a.service": IDLE | {key: ["b.service"]}})
    assert not FailedServices(units, tmp_path).obstacle("db.service")
    units["b.service"] = ACTIVE
    assert FailedServices(units, tmp_path).obstacle("db.service") == "that would stop b.service"


def test_the_units_of_the_early_boot_are_not_asked_about(tmp_path):
    units = Units({"db.service": FAILED | {"Requires": ["sysinit.target"]}, "sysinit.target": None})
    assert not FailedServices(units, tmp_path).obstacle("db.service")
