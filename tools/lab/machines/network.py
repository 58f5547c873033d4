# SPDX-License-Identifier: GPL-2.0-or-later
"""What guests can reach: the lab's etcd, and, if a test wants it, each other. Nothing else, no host network.

The way to etcd is QEMU's user network, shut by ``restrict=on`` but for single addresses that lead to a relay.
Its hardware addresses are fixed in the guests: a cut cable is then silence and nothing else, where a failed
ARP would answer the first connection after the healing with "no route to host". The cable between two guests
is a pair of unix datagram sockets and not a stream: either end may lose its power and come back.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

RELAY = "relay"  # the program of relay.c, in the lab's directory
SUBNET = "10.0.77"


@dataclass(frozen=True, slots=True)
class Network:
    """One network card: ``etcd`` with its forwards, or ``peer`` with its cables."""

    name: str
    address: str  # with prefix length
    mac: str
    forwards: tuple[tuple[str, str], ...] = ()  # ("10.0.77.100:2379", command that serves a connection to it)
    cables: tuple[tuple[Path, Path], ...] = ()  # the ends of each: ours, theirs

    def arguments(self) -> list[str]:
        """For QEMU's command line."""
        hub: list[str] = []
        if len(self.cables) == 1:
            netdev = _cable(self.name, *self.cables[0])
        elif self.cables:
            netdev = f"hubport,id={self.name},hubid=0"
            for at, ends in enumerate(self.cables):
                plug = f"hubport,id=port{at},hubid=0,netdev=cable{at}"
                hub += ["-netdev", _cable(f"cable{at}", *ends), "-netdev", plug]
        else:
            netdev = f"user,id={self.name},restrict=on,ipv6=off,net={SUBNET}.0/24"
            for guest, command in self.forwards:
                netdev += f",guestfwd=tcp:{guest}-cmd:{command.replace(',', ',,')}"
        return [*hub, "-netdev", netdev, "-device", f"virtio-net-pci,netdev={self.name},mac={self.mac},romfile="]


def _cable(name: str, ours: Path, theirs: Path) -> str:
    return f"dgram,id={name},local.type=unix,local.path={ours},remote.type=unix,remote.path={theirs}"


def etcd_address(index: int) -> str:
    """Where guests find one member of etcd."""
    return f"{SUBNET}.{100 + index}:2379"


def hardware_address(address: str) -> str:
    """What QEMU's user network answers to ARP for one of its addresses: 52:55 and the address itself."""
    numbers = address.partition(":")[0].split(".")
    return "52:55:" + ":".join(f"{int(number):02x}" for number in numbers)


def etcd_network(number: int, workdir: Path, ports: list[int]) -> Network:
    """The card of node ``number`` that leads to etcd's members on these ports of the host."""
    forwards = tuple((etcd_address(index), f"'{workdir / RELAY}' {port}") for index, port in enumerate(ports))
    return Network("etcd", f"{SUBNET}.{14 + number}/24", f"52:54:00:77:00:{number:02x}", forwards)


def peer_network(number: int, workdir: Path, nodes: int = 2) -> Network:
    """The card that leads to the other nodes. Each has a cable to node 1, which is their hub."""
    others = range(2, nodes + 1) if number == 1 else (1,)
    cables = tuple((workdir / f"cable{number}-{other}", workdir / f"cable{other}-{number}") for other in others)
    return Network("peer", f"192.0.2.{number}/24", f"52:54:00:02:00:{number:02x}", cables=cables)
