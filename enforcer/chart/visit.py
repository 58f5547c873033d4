# SPDX-License-Identifier: GPL-2.0-or-later
"""One visit of the pod to its host. It runs from the image, but sees the host's mounts.

It decides what the node needs, copies the tree, has systemd run the installer, and writes an Event.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from enforcer.chart import event, installer, obstacles, places, values
from enforcer.chart.event import Event
from enforcer.chart.pod import NextStep
from enforcer.chart.trees import Trees
from enforcer.install.node import InstallRoot
from enforcer.install.pair.services import Runner
from enforcer.linux.files import atomic_file
from enforcer.stores.kubernetes.workloads.events import MAX_CHARACTERS
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

_UNIT = "enforcer-chart.service"
_EXPECTED_ERRORS = (EnforcerError, OSError)
_NO_RULE = "its own policy stays in force, and the chart has added no rule for volumes; give the release a policy"


class _InstallerRefused(EnforcerError):
    """The installer has changed nothing, because the node's disks are in use."""


@dataclass(frozen=True, slots=True)
class HostVisit:
    """One visit of the pod to its host.

    ``tree`` is the image's, and ``text`` has the chart's values.
    """

    root: InstallRoot
    node: str
    tree: Path
    text: str
    runner: Runner = installer.run_command
    check_system: Callable[[], str] = obstacles.system_obstacle
    check_verifier: Callable[[], str] = obstacles.verifier_obstacle

    def run(self) -> tuple[NextStep, Event]:
        """Install or remove, and return the next step and the Event.

        It raises no expected error.
        """
        try:
            if values.parse(self.text, self.node).remove:
                return self._remove()
            return self._install()
        except _EXPECTED_ERRORS as error:
            return NextStep.RETRY, Event("InstallationFailed", installer.describe_error(error))

    def _install(self) -> tuple[NextStep, Event]:
        self._wait_for_installer()
        current = Trees(self.root).current()
        if not current and (other := obstacles.other_installation(self.root)):
            return _left_alone(other)
        why = self.check_system()
        fails = bool(why and current) and not self.runner(("systemctl", "-q", "is-active", "enforcerd"))[0]
        if not why and current != self.tree.name:
            why = self.check_verifier()
            fails = bool(why and current)
        if fails:
            raise EnforcerError(f"{self.tree.name} cannot be set up here, so {current} stays as it is: {why}")
        if why:
            return NextStep.REMIND, Event("CannotEnforce", f"this node cannot enforce: {why}", without_gate=not current)
        try:
            self._run_installer()
        except _InstallerRefused as error:
            if current:
                raise
            return NextStep.WAIT, Event("InstallationPostponed", installer.describe_error(error), without_gate=True)
        runs = f"this node runs mount-enforcer {self.tree.name}"
        if self.root.at(installer.NO_RULE).exists():
            return NextStep.REST, Event("InstalledWithoutRule", f"{runs}, but {_NO_RULE}")
        return NextStep.REST, Event("Installed", runs, warning=False)

    def _remove(self) -> tuple[NextStep, Event]:
        trees = Trees(self.root)
        try:
            self._wait_for_installer()
            if trees.current():
                self._run_installer()
            trees.delete_all()
        except _InstallerRefused as error:
            drain = shlex.join(["kubectl", "drain", "--ignore-daemonsets", self.node])
            message = f"{installer.describe_error(error)}. The pod tries again; to end the leases of pods, run: {drain}"
            return NextStep.WAIT, Event("RemovalRefused", message)
        except _EXPECTED_ERRORS as error:
            return NextStep.WAIT, Event("RemovalFailed", installer.describe_error(error))
        shutil.rmtree(self.root.at(places.RUN), ignore_errors=True)
        if other := obstacles.other_installation(self.root):
            return _left_alone(other)
        return NextStep.REMIND, Event("Removed", "mount-enforcer is removed from this node", warning=False)

    def _wait_for_installer(self) -> None:
        """Wait for the installer of an earlier pod, which may still run."""
        if self.root.at(places.RUN).exists():
            while self.runner(("systemctl", "is-active", _UNIT))[1] in ("activating", "deactivating"):
                time.sleep(2)

    def _run_installer(self) -> None:
        Trees(self.root).add(self.tree)
        self.root.at(places.RUN).mkdir(mode=0o700, parents=True, exist_ok=True)
        atomic_file.write(self.root.at(installer.VALUES), self.text, mode=0o600)
        for mark in (installer.REFUSED, installer.NO_RULE):
            self.root.at(mark).unlink(missing_ok=True)
        output = self.root.at(installer.OUTPUT)
        output.write_bytes(b"")
        unit = (f"--unit={_UNIT}", "--service-type=oneshot", "--collect")
        python = f"{places.HOME}/{self.tree.name}/{places.PYTHON}"
        code, complaint = self.runner(("systemd-run", "-q", *unit, python, "-I", "-m", installer.__name__, self.node))
        printed = output.read_text(encoding="utf-8", errors="backslashreplace").strip()
        if code:
            raise (_InstallerRefused if self.root.at(installer.REFUSED).exists() else EnforcerError)(
                printed or complaint
            )
        for line in printed.splitlines():
            print(for_terminal(line, 4096))


def _left_alone(other: str) -> tuple[NextStep, Event]:
    message = f"{other} is not the chart's, so the chart's values do not hold for this node"
    return NextStep.REST, Event("LeftAlone", message, warning=False)


def main(node: str) -> int:
    """Run one visit with the values from standard input.

    The exit code is the pod's next step.
    """
    os.umask(0o022)
    text = sys.stdin.buffer.read().decode()
    step, outcome = HostVisit(InstallRoot(Path("/")), node, Path(sys.prefix), text).run()
    message = " ".join(line.strip() for line in outcome.message.splitlines())
    print(f"{outcome.reason}: {for_terminal(message, 16384)}", flush=True)
    file = ""
    with contextlib.suppress(EnforcerError):
        file = values.parse(text, node).kubeconfig
    try:
        event.send(
            Event(outcome.reason, for_terminal(message, MAX_CHARACTERS), outcome.warning, outcome.without_gate),
            node,
            file,
        )
    except _EXPECTED_ERRORS as error:
        print(f"the Node gets no Event: {for_terminal(installer.describe_error(error), 2048)}")
    return step


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
