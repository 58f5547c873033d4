# SPDX-License-Identifier: GPL-2.0-or-later
"""No way out leaves a reservation without a word, and none drops one that is needed. The array is the judge."""

from __future__ import annotations

from lab_paths import works
from lab_reserved import end, fails, filesystems, opens, paused, taken_over, writer, writers, writes_on


def detach(san, node):
    return node.run(san.cli("").replace("cli.main", "daemon.main --detach"), 120, check=True).out


def test_detach_keeps_a_reservation_under_a_use_and_gives_it_up_after_that(reserved):
    san, (one, two) = reserved, reserved.nodes
    stacks = filesystems(san)
    works(san, one, " && ".join(stack.mount for stack in stacks))
    running = [writer(one, f"{stack.place}/busy") for stack in stacks]
    for node in san.nodes:
        san.stop_daemon(node)
    assert "reservation" not in detach(san, two)
    refused = one.run(san.cli(f"reservation clear {stacks[0].device} --yes"), 120)
    assert refused.rc == 1 and "is mounted at" in refused.err, refused
    # After a lazy umount no list shows the use: first only the gate's counts do, and then only its claim.
    one.run(f"umount -l {stacks[0].place}", check=True)
    assert "is claimed" in one.run(san.cli(f"reservation clear {stacks[0].device} --yes"), 120).err
    assert detach(san, one).count("because it is in use here") == 2
    for each in running:
        writes_on(each)
        end(each)
    one.run(stacks[1].umount, check=True)

    assert "reservation" not in detach(san, one)
    for stack in stacks:
        assert san.reserved(two, stack.volume).keys == ()
        two.run(f"{stack.mount} && touch {stack.place}/two && {stack.umount}", check=True)


def test_drain_names_the_reservation_that_holds_an_evicted_node_back_and_clear_ends_it(reserved):
    san, (one, two) = reserved, reserved.nodes
    volumes = san.lun, san.namespace
    running = [writer(one, san.initiators[one].device(volume), insist=True) for volume in volumes]
    with paused(one):
        for volume in volumes:
            taken_over(san, two, opens(san.initiators[two].device(volume)))
        for verb in ("drain", "status"):
            said = " ".join(two.run(san.cli(verb), 120, check=True).out.split())
            assert said.count("node-1 was evicted") == 2 and "fence confirm node-1" in said, said
        san.stop_daemon(two)
        assert detach(san, two).count("node-1 was evicted") == 2
    for volume, each in zip(volumes, running, strict=True):
        fails(each)
        end(each)
        assert writers(san, volume) == [one.name, two.name]

    lun, namespace = volumes
    assert two.run(f"echo no | ({san.cli(f'reservation clear {lun.lun}')})", 120).rc == 1
    assert san.reserved(two, lun).type == "WERO"
    two.run(f"echo yes | ({san.cli(f'reservation clear {lun.lun}')})", 120, check=True)
    san.stop_daemon(one)  # its gate stays in force
    assert "--force" in one.run(san.cli(f"reservation clear {namespace.lun} --yes"), 120).err
    one.run(san.cli(f"reservation clear {namespace.lun} --yes --force"), 120, check=True)
    assert [san.reserved(two, volume).keys for volume in volumes] == [(), ()]
