# SPDX-License-Identifier: GPL-2.0-or-later
"""Installs, upgrades or removes. It runs from its tree on the host, in a unit of its own, so it outlives the pod.

Each step can be repeated, and between any two the node boots. It prints only what an Event may say.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from enforcer.chart import configuration, places, system_files, values
from enforcer.chart.trees import Trees
from enforcer.chart.values import Values
from enforcer.cli.setup import kubernetes
from enforcer.install import node, package
from enforcer.install.kubernetes import files
from enforcer.install.node import InstallRoot
from enforcer.install.pair.services import Runner
from enforcer.linux.switch import is_off
from enforcer.model.default_paths import DETACHED
from enforcer.model.versions import UPGRADE_FIRST, is_too_old
from enforcer.settings import PathSettings
from enforcer.util.errors import EnforcerError

VALUES = f"{places.RUN}/values.json"
OUTPUT = f"{places.RUN}/said"
# The installer makes these for the visit, because systemd-run does not pass on its exit code.
REFUSED = f"{places.RUN}/refused"  # the node is as it was, and a drain may help
NO_RULE = f"{places.RUN}/no-rule"
# What the running daemons have yet to take. A reboot does that too, and so these lie in /run.
_RESTART = f"{places.RUN}/restart"
_RELOAD = f"{places.RUN}/reload"
_ENFORCER = f"{places.CURRENT}/sbin/enforcer"
_STILL_ACTIVE = (
    *("enforcer-drain.service", "enforcer-lock-space.service", "enforcer-unlabel.service"),
    *("enforcer-unseal.service", "enforcer-seal-check.path", "enforcer-await@*.service"),
)


def run_command(command: Sequence[str]) -> tuple[int, str]:
    """Run a command that has time limits of its own.

    Returns its exit code and its error output. Raises OSError.
    """
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, errors="backslashreplace")
    return done.returncode, (done.stderr or done.stdout).strip()


@dataclass(frozen=True, slots=True)
class ChartHost:
    """The host's files below ``root``, and the functions that a test replaces."""

    root: InstallRoot
    runner: Runner = run_command
    mounted: system_files.Mounted = node.filesystems_above
    has_newer_tables: Callable[[Path], bool] = package.has_newer_tables
    restart: Callable[[], bool] = package.restart_all
    end_enforcement: Callable[[], None] = package.remove
    joins_trial: Callable[[Path | None], bool] = kubernetes.joins_trial

    def run(self, *command: str) -> None:
        """Run a command, and raise EnforcerError if it fails."""
        code, output = self.runner(command)
        if code:
            raise EnforcerError(output or f"{' '.join(command)} has failed")


def install(host: ChartHost, tree: str, wanted: Values) -> None:
    """Make the node run ``tree`` with these values.

    An error in them changes nothing. Raises EnforcerError, OSError.
    """
    root = host.root
    trees = Trees(root)
    planned = configuration.plan(root, wanted)
    if is_too_old(trees.current()) and root.at(planned.chosen.paths.bpffs).is_dir():
        installed = trees.current().partition("-")[0]
        raise EnforcerError(f"this version cannot replace {installed} while its gate is loaded", hint=UPGRADE_FIRST)
    if host.has_newer_tables(Path(planned.chosen.paths.bpffs)):
        detach = package.detach_command(root.at(planned.chosen.paths.run_dir))
        hint = f"upgrade the release again; or drain this node with kubectl, and run there: {detach}"
        raise EnforcerError("this version cannot take over the kernel's tables of a newer one", hint=hint)
    new_rule = [planned.rule] if planned.rule and not planned.rule.is_up_to_date() else []
    new_settings = [] if planned.settings.is_up_to_date() else [planned.settings]
    root.at(places.RUN).mkdir(mode=0o700, parents=True, exist_ok=True)
    has_joined = root.at(files.ORDER).exists()
    if new_rule or not has_joined:
        try:
            kubernetes.check_new_policy(
                root.at("/"), planned.chosen, planned.policy, before=planned.before, has_joined=has_joined
            )
        except kubernetes.MountedReadOnly:
            root.at(REFUSED).touch()
            raise
        except EnforcerError:
            is_open = planned.rule is None and not planned.begins_trial  # the mode of the first rule
            if not (is_open and host.joins_trial(Path(wanted.kubeconfig) if wanted.kubeconfig else None)):
                raise
            install(host, tree, replace(wanted, audit=True))
            return

    if planned.lacks_rule:
        root.at(NO_RULE).touch()
    if new_settings or trees.current() != tree:
        root.at(_RESTART).touch()
    if new_rule:
        root.at(_RELOAD).touch()
    trees.switch(tree)  # first, because only the new tree is known to understand the new files
    system_files.put(root, system_files.wanted(root, host.mounted))
    root.at(planned.chosen.paths.policy_dirs[-1]).mkdir(parents=True, exist_ok=True)
    files.write([*new_settings, *new_rule])
    host.run("systemd-sysusers", "mount-enforcer.conf")
    host.run("systemd-tmpfiles", "--create", "mount-enforcer.conf")
    host.run("systemctl", "daemon-reload")
    _apply(host, wanted, audit=planned.begins_trial)
    trees.delete_unused()
    _warn_of_next_boot(host)


def _apply(host: ChartHost, wanted: Values, *, audit: bool) -> None:
    restart = host.root.at(_RESTART)
    reload = host.root.at(_RELOAD)
    if restart.exists():
        if not host.restart():
            raise EnforcerError("the daemons do not all run the new version and settings")
    elif reload.exists() and not host.runner(("systemctl", "-q", "is-active", "enforcerd"))[0]:
        host.run(_ENFORCER, "policy", "reload")
    restart.unlink(missing_ok=True)
    reload.unlink(missing_ok=True)
    if is_off(host.root.at("/")) or host.root.at(f"{PathSettings().run_dir}/{DETACHED}").exists():
        raise EnforcerError("the gate is off on this node, and the pod leaves it so", hint="there: enforcer on")
    kubeconfig = [f"--kubeconfig={wanted.kubeconfig}"] if wanted.kubeconfig else []
    host.run(_ENFORCER, "setup", "--kubernetes", *kubeconfig, *(["--audit"] if audit else []))


def _warn_of_next_boot(host: ChartHost) -> None:
    """Print the daemon's findings about the next boot. The installation is complete, so nothing here fails it."""
    try:
        status = json.loads(host.runner((_ENFORCER, "status", "--json"))[1])
    except (OSError, ValueError):
        print("warning: cannot check the next boot; run on this node: enforcer status")
        return
    for found in status.get("findings", ()):
        if found["code"] in ("boot-fails", "boot-unmounted") and not found["accepted"]:
            print("{severity}: {message} [{code}]; {remedy}".format_map(found))


def remove(host: ChartHost) -> None:
    """Do what the package's removal does. The trees stay. Raises EnforcerError while the node holds leases, OSError."""
    try:
        host.end_enforcement()
    except EnforcerError:
        host.root.at(REFUSED).touch()
        raise
    system_files.remove(host.root)
    host.run("systemctl", "daemon-reload")
    host.runner(("systemctl", "stop", *_STILL_ACTIVE))  # their files are gone, so the stop runs no command
    host.runner(("systemctl", "reset-failed", "enforcerd.service", "enforcer-*.service"))
    Trees(host.root).disown()


def describe_error(error: Exception) -> str:
    """Return an error with its remedy, without quoting a private file."""
    if not isinstance(error, EnforcerError):
        return str(error)
    return "; ".join(filter(None, (error.for_journal(), error.hint)))


def main(node_name: str) -> int:
    """Install or remove as the values ask, and return the exit code."""
    os.umask(0o022)
    with Path(OUTPUT).open("ab") as output:  # SELinux may not let systemd open a file that a container has made
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    host = ChartHost(InstallRoot(Path("/")))
    try:
        wanted = values.parse(Path(VALUES).read_text(encoding="utf-8"), node_name)
        if wanted.remove:
            remove(host)
        else:
            install(host, Path(sys.prefix).name, wanted)
    except (EnforcerError, OSError, ValueError) as error:
        print(describe_error(error), file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
