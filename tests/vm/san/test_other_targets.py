# SPDX-License-Identifier: GPL-2.0-or-later
"""Storage that others wrote, with its own lacks and faults: Debian's tgt and istgt. Each case has a LUN of its own."""

from __future__ import annotations

import errno

import pytest
from lab_paths import refusal, works
from lab_reserved import end, fails, opens, paused, taken_over, writer, writes_on

from enforcer.storage.reservations.keys import new_key
from tools.lab import pace
from tools.lab.san.keys import Reserved
from tools.lab.san.other_san import other_san

FREE = Reserved(None, None, ())


@pytest.fixture(scope="module")
def others(request):
    with other_san(request.config.getoption("--kernel")) as made:
        yield made


def persist(node, disk, *commands):
    for command in commands:
        node.run(f"sg_turs {disk}; sg_persist --readonly --no-inquiry --out {command} {disk}", 120, check=True)


def enforcer(san, node, arguments):
    done = node.run(san.cli(arguments), 180)
    print(done.out, done.err)
    return done


def mounts(san, node, lun):
    """The node writes a file, and gives the LUN back."""
    disk = lun.disk(node)
    works(san, node, f"mount {disk} /run/m && echo x >/run/m/{node.name} && sync -f /run/m && umount /run/m")
    san.wait_free(node, disk)


@pytest.mark.parametrize(
    ("luns", "says"), [("on_tgt", "it refuses a reservation command"), ("on_istgt", "with no key, and should report")]
)
def test_the_trial_rejects_the_target_and_leaves_its_lun_as_it_was(others, luns, says):
    (one, two), lun = others.nodes, getattr(others, luns)[0]
    (name,) = others.state_of(one, lun.disk(one))["resources"]
    told = others.ask(one, "reservation-test", lun=name)
    checks = {check["name"]: check for check in told["checks"]}
    assert [name for name, check in checks.items() if not check["ok"]] == ["persistence", "abort"], told
    assert says in checks["abort"]["says"] and checks["clean"]["ok"] and not told["fit"]
    assert lun.reserved(two) == FREE
    others.wait_free(one, lun.disk(one))
    for node in others.nodes:
        mounts(others, node, lun)


@pytest.mark.parametrize("kind", [1, 5, 7])
def test_clear_ends_a_reservation_that_has_outlasted_its_key(others, kind):
    (one, two), lun = others.nodes, others.on_istgt[1]

    def leave_behind():
        key = f"{new_key('node-1'):#x}"
        reserve = f"--reserve --param-rk={key} --prout-type={kind}"
        persist(one, lun.disk(one), f"--register --param-sark={key}", reserve, f"--register --param-rk={key}")
        assert lun.reserved(two).type and not lun.reserved(two).keys

    leave_behind()
    assert "reservation clear" in str(refusal(others, two, opens(lun.disk(two))))
    assert enforcer(others, one, f"reservation clear {lun.disk(one)} --yes").ok
    assert lun.reserved(two) == FREE

    leave_behind()
    assert "--force" in enforcer(others, two, f"reservation clear {lun.disk(two)} --yes").err
    assert lun.reserved(two).type
    assert enforcer(others, two, f"reservation clear {lun.disk(two)} --yes --force").ok
    assert lun.reserved(two) == FREE
    mounts(others, two, lun)


def test_a_reserved_lun_of_istgt_moves_and_keeps_nothing(others):
    (one, two), lun = others.nodes, others.reserved[0]
    for node, other in ((one, two), (two, one)):
        works(others, node, f"mount {lun.disk(node)} /run/m && touch /run/m/{node.name} && sync -f /run/m")
        assert lun.reserved(other).type == "WE"
        works(others, node, f"test -e /run/m/{one.name} && umount /run/m")
        others.wait_free(node, lun.disk(node))
        assert lun.reserved(other) == FREE
        assert "reservations_left" not in others.ask(node, "status")


def test_a_node_that_fence_scsi_has_registered_mounts_a_lun_of_tgt(others):
    (one, two), lun = others.nodes, others.on_tgt[1]
    for node, key in ((one, "3b6f0000"), (two, "3b6f0001")):
        persist(node, lun.disk(node), f"--register --param-sark={key}")
    persist(one, lun.disk(one), "--reserve --param-rk=3b6f0000 --prout-type=5")
    assert not two.run(f"sg_persist --readonly --no-inquiry --in --read-full-status {lun.disk(two)}").ok
    for node in others.nodes:
        mounts(others, node, lun)
    assert lun.reserved(two) == Reserved("WERO", 0x3B6F0000, (0x3B6F0000, 0x3B6F0001))


def test_a_takeover_on_istgt_refuses_the_old_holders_write(others):
    (one, two), lun = others.nodes, others.reserved[1]
    old, disk = writer(one, lun.disk(one), insist=True), lun.disk(two)
    others.stop_daemon(one)  # so only the target can stop its writer
    with paused(one):
        taken_over(others, two, opens(disk))
        new = writer(two, disk)
    fails(old)
    assert f"failed {errno.EBADE}" in old.output()  # a reservation conflict
    writes_on(new)
    for each in (old, new):
        end(each)
    others.ready(one, daemon=others.start_daemon(one))
    pace.until(90, lambda: lun.reserved(two) == FREE, lambda: lun.reserved(two), every_s=1)
