# SPDX-License-Identifier: GPL-2.0-or-later
"""Whether a node that Pacemaker has fenced is off: only if every way to fence it turns it off."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.cluster.pacemaker.pacemaker_fencing import read_fence_devices
from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput


def device(name: str, agent: str, **parameters: str) -> str:
    pairs = "".join(f'<nvpair id="{name}-{k}" name="{k}" value="{v}"/>' for k, v in parameters.items())
    attributes = f'<instance_attributes id="{name}-i">{pairs}</instance_attributes>'
    return f'<primitive id="{name}" class="stonith" type="{agent}">{attributes}</primitive>'


def level(devices: str, target: str = 'target="ha3"') -> str:
    return f'<fencing-level id="l-{devices}" index="1" devices="{devices}" {target}/>'


def configuration(*devices: str, levels: tuple[str, ...] = (), **options: str) -> str:
    pairs = "".join(f'<nvpair id="o-{k}" name="{k.replace("_", "-")}" value="{v}"/>' for k, v in options.items())
    return f"""<configuration><crm_config><cluster_property_set id="o">{pairs}</cluster_property_set></crm_config>
      <resources>{"".join(devices)}</resources><fencing-topology>{"".join(levels)}</fencing-topology></configuration>"""


POWER, FABRIC = device("power", "fence_ipmilan"), device("paths", "fence_scsi")
OWN = device("own", "fence_our_rack")


@pytest.mark.parametrize(
    "text",
    [
        configuration(POWER),
        configuration(POWER, device("other", "fence_virsh")),
        configuration(device("power", "fence_apc", pcmk_reboot_action="off")),
        configuration(device("power", "fence_apc", action="off")),
        configuration(POWER, device("paths", "fence_scsi", pcmk_host_list="ha1 ha2")),
        configuration(POWER, device("paths", "fence_scsi", pcmk_host_map="ha1:1;ha2:2")),
        configuration(POWER, FABRIC, levels=(level("power"),)),
        configuration(POWER, FABRIC, levels=(level("paths,power"),)),  # all of a level must succeed
        configuration(POWER, FABRIC, levels=(level("power", 'target="HA3"'), level("paths", 'target="ha1"'))),
        configuration(device("sbd", "fence_sbd"), have_watchdog="true"),
        configuration(have_watchdog="true", stonith_watchdog_timeout="10s"),
        configuration(have_watchdog="true", fencing_watchdog_timeout="-1"),
        '<configuration><resources><template id="t" class="stonith" type="fence_apc"/><primitive id="p" template="t"/>'
        "</resources></configuration>",
    ],
)
def test_a_node_is_off_if_every_fencing_method_turns_it_off(text: str) -> None:
    assert read_fence_devices(text.encode()).why_may_run("ha3") == ""


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (configuration(FABRIC), "fence_scsi may leave a node on"),
        (configuration(device("port", "fence_brocade")), "fence_brocade may"),
        (configuration(OWN), "fence_our_rack may"),
        (configuration(POWER, FABRIC), "fence_scsi may"),  # without a topology it may have been either
        (configuration(POWER, FABRIC, levels=(level("power"), level("paths"))), "fence_scsi may"),
        (configuration(POWER, FABRIC, levels=(level("paths", 'target-pattern="ha."'),)), "fence_scsi may"),
        (configuration(POWER, levels=(level("gone"),)), "gone (not configured) may"),
        (configuration(POWER, device("paths", "fence_scsi", pcmk_host_list="ha1 HA3")), "fence_scsi may"),
        (
            configuration(POWER, device("paths", "fence_scsi", pcmk_host_list="ha1", pcmk_host_check="none")),
            "fence_scsi",
        ),
        (configuration(device("power", "fence_ipmilan", pcmk_off_action="monitor")), "fence_ipmilan may"),
        (configuration(device("power", "fence_ipmilan", action="diag")), "fence_ipmilan may"),
        (configuration(device("net", "fence_azure_arm", network_fencing="1")), "fence_azure_arm may"),
        (configuration(device("sbd", "fence_sbd")), "fence_sbd may"),  # nobody says that there is a watchdog
        (configuration(device("sbd", "fence_sbd"), have_watchdog="false"), "fence_sbd may"),
        (configuration(have_watchdog="true", stonith_watchdog_timeout="0s"), "no fence device is configured"),
        (configuration(), "no fence device is configured"),
        ("<configuration/>", "no fence device is configured"),
    ],
)
def test_otherwise_it_may_run_on_and_the_reason_names_the_agent(text: str, why: str) -> None:
    assert why in read_fence_devices(text.encode()).why_may_run("ha3")


def test_parameters_count_wherever_they_stand() -> None:
    """In a template, in a group, in a set that is lent, in a pair that is lent."""
    lent = '<instance_attributes id="x"><nvpair id="y" name="pcmk_off_action" value="on"/></instance_attributes>'
    for way in (
        f'<template id="t" class="stonith" type="fence_apc">{lent}</template><primitive id="p" template="t"/>',
        f'<group id="g">{lent}<primitive id="p" class="stonith" type="fence_apc"/></group>',
        f'<primitive id="q">{lent}</primitive><primitive id="p" class="stonith" type="fence_apc">'
        '<instance_attributes id-ref="x"/></primitive>',
        f'<primitive id="q">{lent}</primitive><primitive id="p" class="stonith" type="fence_apc">'
        '<instance_attributes id="z"><nvpair id-ref="y"/></instance_attributes></primitive>',
    ):
        text = f"<configuration><resources>{way}</resources></configuration>"
        assert "fence_apc may" in read_fence_devices(text.encode()).why_may_run("ha3")


def test_an_administrator_can_name_further_agents() -> None:
    text = configuration(OWN).encode()
    assert read_fence_devices(text, ["fence_our_rack"]).why_may_run("ha3") == ""


AGENTS = st.sampled_from(["fence_ipmilan", "fence_virsh", "fence_scsi", "fence_brocade", "fence_unknown"])


@given(st.lists(AGENTS, max_size=4), st.lists(st.lists(st.integers(0, 5), min_size=1, max_size=3), max_size=3))
def test_a_node_is_never_taken_for_off_if_fabric_fencing_alone_could_have_succeeded(
    agents: list[str], levels: list[list[int]]
) -> None:
    devices = [device(f"d{i}", agent) for i, agent in enumerate(agents)]
    topology = tuple(level(",".join(f"d{i}" for i in each)) for each in levels)
    power = {i for i, agent in enumerate(agents) if agent in ("fence_ipmilan", "fence_virsh")}
    ways = [set(each) for each in levels] or [{i} for i in range(len(agents))]
    doubt = read_fence_devices(configuration(*devices, levels=topology).encode()).why_may_run("ha3")
    assert (not doubt) == (bool(ways) and all(way & power for way in ways))


@given(st.binary(max_size=200), st.integers(0, 900), st.integers(0, 60))
def test_no_garbage_escapes_as_another_error(garbage: bytes, at: int, cut: int) -> None:
    text = configuration(POWER, FABRIC, levels=(level("power"),), have_watchdog="true").encode()
    with contextlib.suppress(UnreadableOutput):
        read_fence_devices(text[:at] + garbage + text[at + cut :]).why_may_run("ha3")
