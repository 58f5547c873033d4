# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``who``: show the holders of leases, according to the store and this node's kernel.

With a name, every layer of the devices that it means is shown side by side, the disks themselves included. That takes a
few seconds where a mark on a disk has to be watched, so without a name only the keys of reserved LUNs are read.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping

from enforcer.cli.uncertainty import uncertainty_reason
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, number, text, texts
from enforcer.util.plural import counted

DISK_READ_TIMEOUT_S = 25.0  # enforcerd reads disks for up to a dozen seconds


def run(options: Namespace, output: Output) -> int:
    if options.cluster:
        return _show_cluster_mounts(options, output)
    data = dict(ControlClient(options.socket).ask("who"))
    reports_keys = data.pop("tells_keys", False)
    from enforcer.cli.views.leased_pools import leased_pools, pools_of

    pools, whole = leased_pools(data), data
    if options.name:
        data = select(data, options.name)
        group = _group(options, known=bool(data["devices"]))
        if group and not options.json:
            from enforcer.cli.views import group_table, narrow_table

            narrow_table.draw(output, group_table.render(group))
            return Exit.OK
        data |= {"group": group} if group else {}
        if not group and not data["leases"] and not data["devices"] and not data["nodes"]:
            _raise_if_uncertain(data, options.name)
            raise EnforcerError(
                f"nothing is known of {for_terminal(options.name)}",
                hint="enforcer who, without a name, shows everything",
            )
    if options.name and data["devices"]:
        devices = [text(device, "dev") for device in mappings(data, "devices")]
        answer = ControlClient(options.socket, timeout=DISK_READ_TIMEOUT_S).ask("layers", {"devices": devices})
        more = [line for each in mappings(answer, "layers") for line in texts(each, "disagreements")]
        if number(answer, "left_out"):
            left_out = counted(number(answer, "left_out"), "more device was", "more devices were")
            more.append(f"{left_out} not inspected: name one of them")
        messages = dict.fromkeys((*texts(data, "disagreements"), *more))
        data = {**data, "layers": list(mappings(answer, "layers")), "disagreements": list(messages)}
    if options.name and (why := uncertainty_reason(data)):
        data |= {"doubt": why, "disagreements": [*texts(data, "disagreements"), why]}
    chosen = {str(pool.resource) for lease in mappings(data, "leases") for pool in pools_of(lease)}
    data |= {"pools": found} if (found := [pool for pool in pools if pool["resource"] in chosen]) else {}
    data |= {"reservations": _reservations(options, data)} if reports_keys else {}
    if options.json:
        output.json({"schema": 1, **{key: value for key, value in data.items() if key != "local_store"}})
        return Exit.OK
    from enforcer.cli.views import layer_table, narrow_table, who_summary, who_tables

    if data.get("layers"):
        view = layer_table.render(data)
    elif options.verbose:
        view = who_tables.render(data)
    else:
        view = who_summary.render(data, whole if options.name else None)
    narrow_table.draw(output, view)
    return Exit.OK


def _raise_if_uncertain(data: Mapping[str, object], name: str) -> None:
    """Raise if the leases are unknown: a name that is not found may then be in use on another node."""
    if why := uncertainty_reason(data):
        raise EnforcerError(f"cannot look up {for_terminal(name)}: {why}", hint="enforcer status")


def _reservations(options: Namespace, data: Mapping[str, object]) -> list[Mapping[str, object]]:
    """Return the keys of all reserved LUNs, or of those that a name selects."""
    resources = [r for device in mappings(data, "devices") for r in texts(device, "resources")]
    resources += [text(lease, "resource") for lease in mappings(data, "leases")]
    fields = {"luns": sorted({r.partition("/")[0] for r in resources})} if options.name else {}
    return list(
        mappings(ControlClient(options.socket, timeout=DISK_READ_TIMEOUT_S).ask("reservations", fields), "reservations")
    )


def _group(options: Namespace, *, known: bool) -> Mapping[str, object]:
    """Return the volume group that the name asks for, if any.

    If it cannot be read, devices that are ``known`` are shown instead.
    """
    if not options.name.lower().startswith("vg:"):
        return {}
    try:
        return ControlClient(options.socket, timeout=DISK_READ_TIMEOUT_S).ask("group", {"name": options.name[3:]})
    except EnforcerError:
        if known:
            return {}
        raise


def _show_cluster_mounts(options: Namespace, output: Output) -> int:
    """Show what every node has mounted, or the part of it that concerns a name."""
    from enforcer.cli.views import mount_table, narrow_table

    data = ControlClient(options.socket).ask("cluster-mounts")
    if options.name:
        data = mount_table.select(data, options.name)
        if not data["nodes"]:
            _raise_if_uncertain(data, options.name)
            raise EnforcerError(
                f"no node has {for_terminal(options.name)} mounted",
                hint="enforcer who --cluster, without a name, shows everything",
            )
    if options.json:
        output.json({"schema": 1, **data})
    else:
        narrow_table.draw(output, mount_table.render(data))
    return Exit.OK


def select(data: Mapping[str, object], name: str) -> dict[str, object]:
    """Return the part of the answer that concerns a use, a device, a LUN, a pool, or a node."""
    from enforcer.cli.views.held_uses import held_uses
    from enforcer.cli.views.leased_pools import pools_of
    from enforcer.cli.views.use_table import short_node_names
    from enforcer.model.disks.resource import ResourceId, ResourceSet
    from enforcer.model.lease_names import name_of
    from enforcer.policy.checks import spellings

    node_name = next((full for full, short in short_node_names(data).items() if short == name), name)
    uses = (use for use in held_uses(data) if name in {use.name, use.label} - set(map(str, use.resources)))
    of_uses = {id(lease) for use in uses for lease in use.leases}
    devices = _matching_devices(data, name, node_name)
    resources = [ResourceId.parse(r) for device in devices for r in texts(device, "resources")]
    resources += map(ResourceId.parse, spellings.interpret_mask(name).surely)
    wanted = ResourceSet(resources)
    leases = [
        lease
        for lease in mappings(data, "leases")
        if id(lease) in of_uses
        or text(mapping(lease, "holder"), "node") == node_name
        or name_of(ResourceId.parse(text(lease, "resource"))) == name
        or text(mapping(lease, "facts"), "use") == f"mounted at {name}"
        or text(mapping(lease, "facts"), "target") in {name, name.rstrip("/")} - {""}
        or any(name in (pool.name, pool.id, str(pool.resource)) for pool in pools_of(lease))
        or wanted.overlaps(ResourceId.parse(text(lease, "resource")))
    ]
    luns = {resource.lun for resource in resources}
    nodes = [
        node
        for node in mappings(data, "nodes")
        if text(node, "node") == node_name or luns.intersection(texts(node, "luns"))
    ]
    names = {text(device, "name") for device in devices}
    found: dict[str, object] = {"leases": leases, "devices": devices, "nodes": nodes}
    found |= {key: data[key] for key in ("trouble", "doubt") if data.get(key)}
    about = [
        each
        for each in mappings(data, "disagreements_about")
        if text(each, "device") in names or luns.intersection(texts(each, "luns"))
    ]
    return found | {"disagreements": [text(each, "message") for each in about], "disagreements_about": about}


def _matching_devices(data: Mapping[str, object], name: str, node_name: str) -> list[Mapping[str, object]]:
    """List the devices that a name means.

    It may be a name that ``who`` prints, one that a rule takes, or a link or tag. ``node_name`` is the name with
    its domain, if it is a node's.
    """
    from fnmatch import fnmatchcase

    from enforcer.cli.planning.find_device import device_number
    from enforcer.cli.views.disk_names import DiskNames
    from enforcer.policy.checks import spellings

    devices = [(device, _names(device)) for device in mappings(data, "devices")]
    if found := [device for device, names in devices if name in names or name.removeprefix("/dev/") in names]:
        return found
    printed = DiskNames(data)
    if found := [device for device, _ in devices if printed.of_device(device) == name]:
        return found
    if any(text(node, "node") == node_name for node in mappings(data, "nodes")):
        return []  # a volume may be called as a node is
    for masks in spellings.expand_masks((name,)):
        if found := [device for device, names in devices if any(fnmatchcase(x, m) for x in names for m in masks)]:
            return found
    if name.startswith("/") and not name.startswith("/dev/"):
        return []  # a mount point, which may hang
    try:
        dev = str(device_number(name))
    except EnforcerError:
        return []
    return [device for device, _ in devices if text(device, "dev") == dev]


def _names(device: Mapping[str, object]) -> set[str]:
    resources = texts(device, "resources")
    luns = (resource.partition("/")[0] for resource in resources)
    return {text(device, "dev"), text(device, "name"), *texts(device, "aliases"), *resources, *luns}
