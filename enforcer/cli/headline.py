# SPDX-License-Identifier: GPL-2.0-or-later
"""The first line of ``enforcer status``: whether this node is protected, and the most urgent trouble.

Only a line that begins with "Protected" promises anything. Each line fits into 80 columns.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from enforcer.audit.loose import mapping, mappings, number, text, texts
from enforcer.model.errors import EnforcerError
from enforcer.model.plural import counted

_STYLES = {"Protected": "green", "NOT PROTECTED": "bold red", "AT RISK": "bold red"}
_CONFLICT = "IN USE ON TWO NODES"


@dataclass(frozen=True, slots=True)
class Headline:
    """A verdict, and the clause that explains it. Neither holds text from the daemon."""

    verdict: str
    clause: str
    more: int = 0  # further troubles

    def __str__(self) -> str:
        colon = "" if self.verdict.endswith((", but", ", and")) else ":"
        more = f" (+{self.more} more)" if self.more else ""
        return f"{self.verdict}{colon} {self.clause}{more}"

    @property
    def style(self) -> str:
        """Its colour in a terminal."""
        return _STYLES.get(self.verdict, "bold yellow")


def of_answer(status: Mapping[str, object]) -> Headline:
    """Judge the daemon's answer to ``status``."""
    harms = [*_holes(status), *_risks(status)]
    troubles = [*_refusals(status), *_chores(status)]
    if harms:
        return Headline(harms[0].verdict, harms[0].clause, len(harms) + len(troubles) - 1)
    limit = _limit(status)
    if troubles:
        return Headline(f"{limit.verdict}, and" if limit else "Protected, but", troubles[0], len(troubles) - 1)
    enforced = number(mapping(status, "guarded"), "enforce")
    return limit or Headline("Protected", f"the gate guards {counted(enforced, 'device')}, and nothing needs attention")


def without_daemon() -> Headline:
    """Judge a node whose daemon does not answer, by the pins of its gate."""
    from enforcer import settings

    try:
        Path(settings.paths_for_repair().bpffs).stat()
    except FileNotFoundError:
        return Headline("NOT PROTECTED", "enforcerd does not answer, and no gate is loaded")
    except OSError:
        return Headline("Unknown", "enforcerd does not answer, and only root can look for the gate")
    except EnforcerError:
        return Headline("Unknown", "enforcerd does not answer, and the settings cannot be read")
    return Headline("Gate only", "enforcerd does not answer, so the loaded gate gets no new lease")


def _holes(status: Mapping[str, object]) -> Iterator[Headline]:
    """Yield the reasons for which a second writer is there, or would get through."""
    guarded = mapping(status, "guarded")
    if any(warning.startswith(_CONFLICT) for warning in texts(status, "warnings")):
        yield Headline("NOT PROTECTED", "a disk is in use on two nodes")
    if status.get("enforcing") is not True:
        yield Headline("NOT PROTECTED", "the gate does not enforce")
    elif text(status, "mode") != "enforce":
        yield Headline("NOT PROTECTED", "enforcerd only records (enforcer=audit, --audit-only)")
    elif number(guarded, "audit") and not number(guarded, "enforce"):
        yield Headline("NOT PROTECTED", "the policy only records (mode audit)")


def _risks(status: Mapping[str, object]) -> Iterator[Headline]:
    """Yield the reasons for which a lease may not keep a second writer away."""
    lost = mapping(status, "lost")
    risks = {
        "this node could not cut itself off": text(lost, "failed"),
        "a disk was found in use here without a lease": any(
            not warning.startswith((_CONFLICT, "store: ")) for warning in texts(status, "warnings")
        ),
        "a path leads to another LUN than the kernel thinks": texts(status, "wrong_paths"),
        "the store is stopped until enforcer store rebuild": mapping(status, "store").get("stopped"),
        # The daemon gives this reason only if the settings ask for a cut.
        "the settings ask for a cut, but enforcer-revoker cannot do it": "enforcer-revoker" in text(lost, "reason"),
        "a LUN lacks its reservation": texts(status, "reservation_warnings"),
    }
    return (Headline("AT RISK", clause) for clause, found in risks.items() if found)


def _limit(status: Mapping[str, object]) -> Headline | None:
    """Say why a node without a fault is still not wholly protected."""
    guarded = mapping(status, "guarded")
    if not guarded:
        return Headline("Unknown", "this older enforcerd does not say what it guards; try enforcer who")
    if audited := number(guarded, "audit"):
        return Headline("Partly protected", f"the policy only records for {counted(audited, 'device')} (mode audit)")
    if not number(guarded, "enforce"):  # usual where disks come only with their use, but a rule may also be wrong
        return Headline("Idle", "the gate is in force, but no rule guards a disk that is attached now")
    if text(mapping(status, "store"), "kind") == "sqlite":
        if text(mapping(status, "cluster"), "view") in ("", "none"):
            return Headline("Local only", "other nodes cannot see the leases of the store sqlite")
        return Headline("Partly protected", "only the cluster manager keeps other nodes away")
    return None


def _refusals(status: Mapping[str, object]) -> Iterator[str]:
    """Yield the reasons for which this node cannot use guarded disks, or soon cannot."""
    store = mapping(status, "store")
    keeper = mapping(status, "keeper")
    cluster = mapping(status, "cluster")
    if texts(mapping(status, "lost"), "cut"):
        yield "this node has cut itself off from its disks"
    if "is not running" in text(keeper, "detail"):
        yield "enforcer-keeper does not run"
    elif store.get("reachable") is True and (store.get("no_session") or keeper.get("alive") is not True):
        yield "this node has no session: new uses are refused"
    if store.get("reachable") is not True and not store.get("stopped"):
        cause = "this node has no session" if store.get("no_session") else "the store is away"
        yield f"{cause}: new uses are refused"
    elif store.get("joining"):
        yield "this node is still joining the cluster"
    if text(cluster, "view") not in ("", "none") and text(cluster, "quorum") != "held":
        yield "the cluster manager reports no quorum"


def _chores(status: Mapping[str, object]) -> Iterator[str]:
    """Yield what else waits for an administrator."""
    kernel = mapping(status, "kernel")
    chores = {
        "a node that is gone has stranded leases": mappings(status, "stranded"),
        "a lease is kept without a use": mappings(status, "kept"),
        "a reservation is left without a use": mappings(status, "reservations_left"),
        "the gate is unlocked": number(kernel, "unlocked_s"),
        "the gate is not pinned, and ends with enforcerd": kernel.get("pinned") is False,
        "this kernel cannot shield all of the gate from root": text(kernel, "protection_gap"),
    }
    return (clause for clause, found in chores.items() if found)
