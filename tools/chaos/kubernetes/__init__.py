# SPDX-License-Identifier: GPL-2.0-or-later
"""Seeded faults on two real API servers. The nodes are processes, so no guest is needed.

plan.py      the steps of a seed: each pairs an event with a fault
step.py      one of them
events.py    the events in the life of a machine that holds a disk
faults.py    the faults of the API servers, and of the ways to them
scene.py     one step: the competition for disks, and the failovers that are due
judge.py     the record of mounts, which finds second writers
site.py      the servers and the machines
relay.py     the way from a machine to an API server
link.py      the way from an API server to etcd
session.py   a whole run
"""
