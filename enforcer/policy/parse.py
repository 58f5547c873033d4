# SPDX-License-Identifier: GPL-2.0-or-later
"""Parse policy files into a Policy: all of them or none, with all problems reported at once.

Drop-ins work as those of systemd do: of files with one name the one in the later directory counts, an empty one or a
link to /dev/null hides the earlier; what is left is read in the order of names. Only ``NN-name.toml`` is policy. Any
other name that ends in .toml is an error, for a rule in a file that nobody reads looks like protection; names with
other endings (.rpmsave, .example, README.md) are no policy and are passed over.

[defaults] may stand in several files. As with rules the first that says a key decides, so the shipped 90-default.toml
is what holds when the administrator says nothing.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from enforcer.linux.presence import exists
from enforcer.model.disks.resource import TRANSPORTS, UseKind
from enforcer.policy import masks, steps
from enforcer.policy.document import Document, KeyPath, LocatedErrors, Problem, parse_bytes, read_bytes
from enforcer.policy.fields import TomlTable, show_duration, suggest
from enforcer.policy.message import template_problem
from enforcer.policy.rules import (
    ANYBODY,
    MAX_DEADLINE_S,
    RULE_USES,
    Defaults,
    FailMode,
    Implicit,
    Mask,
    Match,
    MultiAttached,
    OnUmount,
    Policy,
    Rule,
    RuleMode,
    RuleSubject,
    RuleVerdict,
    SiteMode,
    UidMask,
    as_audit_only,
)

DIRECTORIES = ("/usr/lib/enforcer/policy.d", "/etc/enforcer/policy.d")
FILE_NAME = re.compile(r"[0-9]{2}-[A-Za-z0-9][A-Za-z0-9_.-]*\.toml")
RULE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
MIN_DEADLINE_S = 0.1
MAX_UID = 0xFFFFFFFE  # 0xffffffff is "no user", credentials(7)

# Every key there is, by table; policy/schema.json is tested against it.
KEYS: dict[str, tuple[str, ...]] = {
    "": ("defaults", "rule"),
    "defaults": ("implicit", "multi_attached", "unknown", "on_deadline", "on_daemon_dead", "deadline", "mode"),
    "rule": (
        *("id", "mode", "on", "match", "verdict", "errno", "wait", "message", "multi_attached", "read_beside_writer"),
        *("pool_lease", "copy", "prepare", "undo_after_use", "on_mounted", "on_gone", "on_umount"),
    ),
    "rule.prepare": steps.KEYS,
    "rule.match": ("device", "transport", "fstype", "target", "source", "subject"),
    "rule.match.subject": ("unit", "uid", "exe", "comm"),
}

# Keys of the design that this version does not act on: never silently ignored.
LATER_KEYS = {
    "on_lost": "Remove it; until it is supported, lost leases are dealt with by fencing alone",
}

_MODE_REMEDIES = {
    "monitor": 'Did you mean "audit"',
    "permissive": 'Did you mean "audit"',
    "disabled": 'Did you mean "off"',
    **dict.fromkeys(("refuse", "deny"), 'Write mode = "enforce" and verdict = "refuse"'),
    **dict.fromkeys(("permit", "allow"), 'Write mode = "off": the uses are permitted and no later rule is asked'),
}
_VERDICT_REMEDIES = {word: _MODE_REMEDIES[word] for word in ("permit", "allow")}
_FAIL_REMEDIES = dict.fromkeys(
    ("permit", "allow"), 'Silence never permits. To refuse nothing, use mode = "audit", or boot with enforcer=audit'
)
_TRANSPORT_REMEDIES = {
    **dict.fromkeys(("fibre-channel", "fibrechannel", "fiber-channel", "fcoe", "fcp"), 'Did you mean "fc"'),
    **dict.fromkeys(("nvme", "nvmeof", "nvme-of", "nvme-tcp", "nvme-rdma", "nvme-fc"), 'Did you mean "nvme-fabrics"'),
    **dict.fromkeys(("ceph", "krbd"), 'Did you mean "rbd"'),
    **dict.fromkeys(("longhorn", "iser"), 'Did you mean "iscsi"'),
    **dict.fromkeys(("sata", "ata", "usb", "pcie", "virtio"), 'Did you mean "local"'),
    **dict.fromkeys(
        ("nbd", "rbd-nbd", "ublk"),
        "Nodes have no common name for such a disk: name it in [disks] of enforcer.toml, and match it by device",
    ),
    "drbd": 'Write device = "drbd-*"',
    "*": 'Leave transport out for "any"',
}


class PolicyErrors(LocatedErrors):
    """The policy cannot be used; the one in force stays in force."""


def policy_files(places: Iterable[str | Path], problems: list[Problem], *, named: bool = False) -> list[str]:
    """List the files of the policy, in order. Of a masked file, only its mask is listed.

    A place is a directory of drop-ins, or one file, which is taken whatever its name. A directory that does not exist
    is passed over, unless none exists, and one may be empty. ``named`` is for places that somebody has just typed: then
    each must hold a file, because "no mistakes" would be said of nothing.
    """
    chosen: dict[str, str] = {}
    asked: list[str] = []
    found = False
    for place in map(Path, places):
        asked.append(str(place))
        try:
            if not exists(place):
                if named:
                    found = True
                    problems.append(
                        Problem(str(place), 0, "does not exist", "Name a directory of policy files, or one")
                    )
                continue
            found = True
            if not place.is_dir():
                chosen[place.name] = str(place)
                continue
            names = sorted(entry.name for entry in place.iterdir())
        except (OSError, ValueError) as error:
            found = True
            why = error.strerror if isinstance(error, OSError) else str(error)
            problems.append(Problem(str(place), 0, f"cannot be listed: {why}", "Check its permissions"))
            continue
        for name in names:
            if FILE_NAME.fullmatch(name):
                chosen[name] = str(place / name)
            elif name.endswith(".toml") and not name.startswith("."):
                remedy = "Name it NN-name.toml, as 50-site.toml, or give it another ending to switch it off"
                problems.append(Problem(str(place / name), 0, "is not read: its name has no number", remedy))
        if named and not any(name.endswith(".toml") and not name.startswith(".") for name in names):
            remedy = "Only NN-name.toml is read, as 50-site.toml"
            problems.append(Problem(str(place), 0, "holds no policy file", remedy))
    if not found:
        where = ", ".join(asked) or "nowhere"
        problems.append(
            Problem(
                where, 0, "no policy is there", "Install the shipped policy with enforcer setup, or set policy_dirs"
            )
        )
    return [chosen[name] for name in sorted(chosen)]


def load(
    places: Sequence[str | Path] = DIRECTORIES, *, generation: int = 0, named: bool = False, euid: int | None = None
) -> Policy:
    """Read the policy from directories of drop-ins (later ones mask) and single files. Raises PolicyErrors.

    ``named``: see ``policy_files``. ``euid`` is the user whose trust in the files is meant, in tests; ours by default.
    """
    return from_contents(*read(places, named=named, euid=euid), generation=generation)


def read(
    places: Sequence[str | Path], *, named: bool = False, euid: int | None = None
) -> tuple[dict[str, bytes], list[Problem]]:
    """Read the files that :func:`load` takes, in their order. Returns them, and why others cannot be read."""
    problems: list[Problem] = []
    found = ((file, read_bytes(file, problems, euid=euid)) for file in policy_files(places, problems, named=named))
    return {file: content for file, content in found if content}, problems


def from_contents(contents: Mapping[str, bytes], problems: Iterable[Problem] = (), *, generation: int = 0) -> Policy:
    """Make a policy of files that have been read, in this order. Raises PolicyErrors, also for ``problems``."""
    return _build([parse_bytes(content, file) for file, content in contents.items()], [*problems], generation)


def parse(content: bytes | str, file: str = "<policy>", *, generation: int = 0) -> Policy:
    """Parse one text as a whole policy. Raises PolicyErrors."""
    data = content.encode("utf-8", "surrogatepass") if isinstance(content, str) else content
    return _build([parse_bytes(data, file)], [], generation)


def _build(documents: Sequence[Document], problems: list[Problem], generation: int) -> Policy:
    rules: list[tuple[Rule, TomlTable]] = []
    tables: list[TomlTable] = []
    for document in documents:
        top = TomlTable(document, (), document.data, KEYS[""])
        tables.append(top.table("defaults", KEYS["defaults"]))
        rules += _rules(top)
    defaults, all_audit = Defaults(), ""
    for table in reversed(tables):  # the first file has the last word
        defaults = _defaults(table, defaults)
        if table.has("mode"):
            audit = table.choice("mode", SiteMode, SiteMode.ENFORCE) is SiteMode.AUDIT
            all_audit = _key_location(table, "mode") if audit else ""
    _check_ids(rules)
    for rule, fields in rules:
        if rule.wait_s > defaults.deadline_s:
            what = f'"wait" is longer than the deadline of {show_duration(defaults.deadline_s)}'
            fields.problem("wait", what, "Shorten it, or raise deadline in [defaults] (at most 30s)")
    for document in documents:
        problems += sorted(document.problems, key=lambda problem: problem.line)
    if problems:
        raise PolicyErrors(dict.fromkeys(problems))
    policy = Policy(
        rules=tuple(rule for rule, _ in rules),
        defaults=defaults,
        generation=generation,
        files=tuple(document.file for document in documents),
        all_audit=all_audit,
        key_lines=_key_lines(documents, rules),
        on_deadline_at=tuple(_key_location(table, "on_deadline") for table in tables if table.has("on_deadline")),
    )
    return as_audit_only(policy) if all_audit else policy


def _key_lines(documents: Sequence[Document], rules: Sequence[tuple[Rule, TomlTable]]) -> dict[KeyPath, int]:
    """Return the line of each key of each rule, with the rule's id in place of ``"rule", index``."""
    ids = {(rule.file, fields.path): rule.id for rule, fields in rules}
    return {
        (rule_id, *path[2:]): line
        for document in documents
        for path, line in document.lines.items()
        if (rule_id := ids.get((document.file, path[:2])))
    }


def _key_location(defaults: TomlTable, key: str) -> str:
    return f"{defaults.document.file}:{defaults.document.line(('defaults', key))}"


def _defaults(table: TomlTable, base: Defaults) -> Defaults:
    return Defaults(
        implicit=table.choice("implicit", Implicit, base.implicit),
        multi_attached=table.choice("multi_attached", MultiAttached, base.multi_attached),
        unknown=table.choice("unknown", Implicit, base.unknown),
        on_deadline=table.choice("on_deadline", FailMode, base.on_deadline, _FAIL_REMEDIES),
        on_daemon_dead=table.choice("on_daemon_dead", FailMode, base.on_daemon_dead, _FAIL_REMEDIES),
        deadline_s=table.duration("deadline", base.deadline_s, minimum=MIN_DEADLINE_S, maximum=MAX_DEADLINE_S),
    )


def _rules(top: TomlTable) -> list[tuple[Rule, TomlTable]]:
    if not top.has("rule"):
        return []
    value = top.data["rule"]
    if not isinstance(value, list):
        top.problem("rule", '"rule" is not a list of tables', "Write [[rule]] with two brackets on each side")
        return []
    result: list[tuple[Rule, TomlTable]] = []
    for index, data in enumerate(value):
        if isinstance(data, dict):
            fields = TomlTable(top.document, ("rule", index), data, KEYS["rule"], LATER_KEYS)
            result.append((_rule(fields), fields))
        else:
            top.problem(("rule", index), "a rule must be a table", "Write [[rule]] and its keys below it")
    return result


def _rule(fields: TomlTable) -> Rule:
    identity = fields.string("id")
    if not fields.has("id"):
        fields.problem("id", "the rule has no id", 'Write id = "..."; verdicts name it')
    elif isinstance(fields.data["id"], str) and not RULE_ID.fullmatch(identity):
        remedy = "Use up to 64 letters, digits, dots, dashes and underscores, a letter or digit first"
        fields.problem("id", f"{identity!r} is not an id", remedy)
    message = fields.string("message")
    finding = template_problem(message)
    if finding:
        fields.problem("message", *finding)
    rule = Rule(
        id=identity,
        on=_on(fields),
        mode=fields.choice("mode", RuleMode, RuleMode.ENFORCE, _MODE_REMEDIES),
        match=_match(fields.table("match", KEYS["rule.match"])),
        verdict=fields.choice("verdict", RuleVerdict, RuleVerdict.LEASE, _VERDICT_REMEDIES),
        errno=fields.errno("errno", errno.EBUSY),
        wait_s=(wait_s := fields.duration("wait", 0.0, maximum=MAX_DEADLINE_S)),
        never_waits=fields.has("wait") and not wait_s,
        message=message,
        multi_attached=fields.boolean("multi_attached"),
        file=fields.document.file,
        line=fields.line,
        prepare=steps.read(fields),
        undo_after_use=fields.boolean("undo_after_use"),
        on_umount=fields.choice("on_umount", OnUmount, OnUmount.REPORT) if fields.has("on_umount") else None,
        on_mounted=steps.read_program(fields, "on_mounted", steps.EVENT_NAMES),
        on_gone=steps.read_program(fields, "on_gone", steps.EVENT_NAMES),
        read_beside_writer=bool(fields.boolean("read_beside_writer")),
        pool_lease=fields.boolean("pool_lease") is not False,
        copy=bool(fields.boolean("copy")),
    )
    _check_consistency(rule, fields)
    return rule


def _on(fields: TomlTable) -> frozenset[UseKind]:
    words = [str(kind) for kind in RULE_USES]
    if not fields.has("on"):
        fields.problem("on", 'the rule has no "on"', "Say which uses it is about: " + ", ".join(words))
        return frozenset(RULE_USES)
    kinds: set[UseKind] = set()
    for index, word in enumerate(fields.strings("on")):
        if word in (*words, UseKind.UMOUNT):
            kinds.add(UseKind(word))
        else:
            fields.problem(("on", index), f'"on" cannot hold "{word}"', suggest(word, words))
    if UseKind.UMOUNT in kinds and len(kinds) > 1:
        fields.problem("on", '"umount" is in a rule with other uses', "Make a rule of its own for it")
    if (UseKind.UMOUNT in kinds) is not fields.has("on_umount"):
        what = "an umount is never refused" if UseKind.UMOUNT in kinds else '"on_umount" is for umounts'
        fields.problem("on", what, 'Write on = ["umount"] and on_umount = "report", "stop" or "migrate"')
    return frozenset(kinds)


def _match(fields: TomlTable) -> Match:
    return Match(
        device=_masks(fields, "device", masks.check_device),
        fstype=_masks(fields, "fstype", masks.check_fstype),
        target=_masks(fields, "target", masks.check_target),
        source=_masks(fields, "source", None),
        subject=_subject(fields.table("subject", KEYS["rule.match.subject"])) if fields.has("subject") else ANYBODY,
        transport=transports(fields),
    )


def transports(fields: TomlTable, known: Sequence[str] = TRANSPORTS) -> tuple[str, ...]:
    """Read the key ``transport``, and record a problem for each unknown value."""
    words = fields.strings("transport")
    for index, word in enumerate(words):
        if word not in known:
            remedy = _TRANSPORT_REMEDIES.get(word.lower()) or suggest(word.lower(), known)
            fields.problem(("transport", index), f'"transport" cannot hold "{word}"', remedy)
    return words


def _masks(fields: TomlTable, key: str, check: masks.MaskCheck | None) -> tuple[str, ...]:
    """Read the masks of one key of ``match``, and record a problem for each invalid one."""
    globs = fields.strings(key)
    for index, glob in enumerate(globs):
        finding = masks.check_any(glob) or (check(glob) if check else None)
        if glob.startswith("!"):
            finding = (
                f'"{glob}" can never match: "!" is for subjects only',
                'Put an "off" rule before this one',
            )
        if finding:
            fields.problem((key, index), *finding)
    # "Any" is no condition and is to be seen as none; but any source at all still means a network's.
    return () if "*" in globs and key != "source" else globs


def _subject(fields: TomlTable) -> RuleSubject:
    return RuleSubject(
        unit=_subject_mask(fields, "unit", masks.check_unit),
        uid=_uid(fields),
        exe=_subject_mask(fields, "exe", masks.check_exe),
        comm=_subject_mask(fields, "comm", masks.check_comm),
    )


def _subject_mask(fields: TomlTable, key: str, check: masks.MaskCheck) -> Mask | None:
    if not fields.has(key):
        return None
    text = fields.string(key, "*")
    mask = Mask(text.removeprefix("!"), text.startswith("!"))
    finding = masks.check_any(mask.glob) or check(mask.glob)
    if not finding and mask == Mask("*", True):
        finding = '"!*" matches nobody', "Remove it"
    if finding:
        fields.problem(key, *finding)
    return None if mask == Mask("*") else mask


def _uid(fields: TomlTable) -> UidMask | None:
    if not fields.has("uid"):
        return None
    value = fields.data["uid"]
    negate = isinstance(value, str) and value.startswith("!")
    digits = value.removeprefix("!") if isinstance(value, str) else ""
    if re.fullmatch(r"[0-9]{1,10}", digits):
        value = int(digits)
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= MAX_UID:
        fields.problem("uid", '"uid" is not a user id', 'Write the number, as 0, or "!0" for all others')
        return None
    return UidMask(value, negate)


def _check_consistency(rule: Rule, fields: TomlTable) -> None:
    """Record a problem for conditions that exclude each other, and for keys without effect."""
    match = rule.match
    if match.source and match.needs_device:
        other = "device" if match.device else "transport"
        what = f'the rule can never match: "source" is for types without a device, "{other}" for the others'
        fields.problem(("match", "source"), what, "Make two rules of it")
    for key, command in (("on_mounted", rule.on_mounted), ("on_gone", rule.on_gone)):
        if command and (match.source or (rule.on and UseKind.MOUNT not in rule.on)):
            what = f'"{key}" never runs: the rule is not about mounts of devices'
            fields.problem(key, what, f'Add "mount" to on, or remove {key}')
    for key, value in (("fstype", match.fstype), ("target", match.target), ("source", match.source)):
        if value and rule.on and not rule.on & {UseKind.MOUNT, UseKind.UMOUNT}:
            what = f'"{key}" is a condition on mounts, but "on" has no mount'
            fields.problem(("match", key), what, f'Add "mount" to on, or remove {key}')
    if fields.has_value("prepare", []) and rule.on and UseKind.MOUNT not in rule.on:
        what = '"prepare" is for mounts, but "on" has no mount'
        fields.problem("prepare", what, 'Add "mount" to on, or remove prepare')
    mounts = UseKind.MOUNT in rule.on or not rule.on
    if rule.read_beside_writer and (not mounts or match.source or rule.verdict is not RuleVerdict.LEASE):
        what = '"read_beside_writer" has no effect: the rule leases no device for mounts'
        fields.problem("read_beside_writer", what, 'Remove it, or move it to a rule with on = ["mount"] and a device')
    about_disks = "Remove it, or move it to the rule that names the disks"
    leases_nothing = match.source or rule.verdict is not RuleVerdict.LEASE
    if rule.copy and (leases_nothing or UseKind.UMOUNT in rule.on):
        fields.problem("copy", '"copy" has no effect: the rule leases no device', about_disks)
    if not rule.pool_lease and leases_nothing:
        fields.problem("pool_lease", '"pool_lease" has no effect: the rule leases no device', about_disks)
    if rule.undo_after_use and not fields.has_value("prepare", []):
        fields.problem("undo_after_use", '"undo_after_use" without "prepare" takes nothing back', "Remove it")
    if match.source and rule.on - {UseKind.MOUNT, UseKind.UMOUNT}:
        what = '"source" is a condition on mounts, but "on" has other uses too'
        fields.problem("on", what, 'Write on = ["mount"]; make another rule for the rest')


def _check_ids(rules: Iterable[tuple[Rule, TomlTable]]) -> None:
    first: dict[str, Rule] = {}
    for rule, fields in rules:
        other = first.setdefault(rule.id, rule)
        if other is not rule and rule.id:
            fields.problem("id", f'the id "{rule.id}" is taken by {other.file}:{other.line}', "Choose another")


def with_generation(policy: Policy, generation: int) -> Policy:
    """Return the same policy under another generation number."""
    return replace(policy, generation=generation)
