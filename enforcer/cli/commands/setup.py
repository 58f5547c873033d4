# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``setup``: after ``pip install``, put units, policy and manual pages in place."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import sysconfig
from argparse import Namespace
from pathlib import Path

from enforcer.cli import completions
from enforcer.cli.setup import boot_option
from enforcer.frontend.output import Output
from enforcer.install import layout, units
from enforcer.install.node import InstallRoot
from enforcer.linux.switch import start_advice
from enforcer.util.errors import EnforcerError, Exit, PermissionRefused, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.manual import manual_page

_ETCD_OPTIONS = ("cluster", "new", "ca", "cert", "key", "server_name", "username", "password_file", "dry_run")
_VENV_HINT = "python3 -m venv /opt/mount-enforcer, and install it there"
_WHILE_OFF = "Nothing was started, and the gate is switched off. Before you go on: {}"
_NEXT_STEPS = f"""Nothing was started. One of these commands protects this node:
  enforcer setup --etcd URL... --cluster NAME
  enforcer setup --pair DISK --host-id 1 --reserve WWN
  enforcer setup --kubernetes
For another store, write settings and policy
({manual_page("installing", "Starting")}), and then:
  enforcer doctor --strict
  systemctl enable --now enforcerd
After an upgrade:
  enforcer config check && enforcer policy check &&
  {units.RESTART} &&
  enforcer policy reload"""


def run(options: Namespace, output: Output) -> int:
    """Run the kind of set-up that the options choose, and return the exit code. Raises EnforcerError."""
    if options.exempt and not options.etcd and (options.pair is None or options.kubernetes):
        hint = f'or write a rule with mode = "off" ({manual_page("disks", "Disks that all nodes write")})'
        raise UsageError("--exempt needs --etcd or --pair", hint=hint)
    if options.config and not (options.etcd and options.dry_run):
        raise UsageError("--config needs --etcd with --dry-run", hint="add that, or leave it out")
    if options.hold or options.no_hold:
        from enforcer.cli.setup import hold

        _refuse_stray_options(options)
        _refuse_options_of_etcd(Namespace(**{**vars(options), "dry_run": False}))
        return hold.run(options, output)
    if options.fstab:
        from enforcer.cli.setup import fstab

        _refuse_stray_options(options)
        _refuse_options_of_etcd(Namespace(**{**vars(options), "dry_run": False}))
        return fstab.run(options, output)
    if options.dir and not (options.etcd and options.dry_run):
        raise UsageError("--dir needs --fstab, or --etcd with --dry-run", hint="add that, or leave it out")
    if options.etcd:
        from enforcer.cli.setup import etcd

        return etcd.run(options, output)
    _refuse_options_of_etcd(options)
    if options.kubernetes:
        from enforcer.cli.setup import kubernetes

        return kubernetes.run(options, output)
    if options.pair is not None:
        from enforcer.cli.setup import pair

        return pair.run(options, output)
    if options.audit:
        raise UsageError("--audit needs --etcd, --pair or --kubernetes", hint="add one, or leave it out")
    _refuse_stray_options(options)
    if options.boot_option:
        return boot_option.run(options, output)
    if options.yes:
        message = "--yes needs --boot-option, --etcd, --fstab, --hold or --pair"
        raise UsageError(message, hint="leave it out: nothing else is asked")
    return _install_files(options, output)


def _install_files(options: Namespace, output: Output) -> int:
    if options.prefix and not options.root:
        raise UsageError("--prefix needs --root", hint="leave it out: this node runs the Python that runs this command")
    prefix, root = options.prefix or Path(sys.prefix), InstallRoot(Path(os.path.realpath(options.root or "/")))
    if not re.fullmatch(r"/[\w./+-]*", str(prefix)):
        raise UsageError(
            f"{prefix} must be an absolute path of letters, digits and ./+-_ to stand in a unit", hint=_VENV_HINT
        )
    if root.at(f"{layout.CHART_HOME}/current").is_symlink():
        hint = f"to use pip instead, first remove it by the chart's value removeFrom ({manual_page('helm')})"
        raise EnforcerError("the Helm chart has put everything in place", hint=hint)
    if root.live:
        _check_node(prefix)
    if os.path.lexists(root.at("/usr/sbin/enforcer")) and not root.at("/usr/sbin/enforcer").is_symlink():
        raise EnforcerError("the package mount-enforcer has put everything in place", hint="remove it first to use pip")
    mask = os.umask(0o022)
    try:
        root.put(layout.shipped(prefix))
        root.put({path: layout.File(text) for path, text in completions.scripts().items()})
        root.link_programs(prefix / "bin" if options.prefix else Path(sysconfig.get_path("scripts")))
        if root.at(f"{prefix}/pyvenv.cfg").exists():
            root.link_later_pythons(str(prefix))
        root.configure(prefix)
    except OSError as error:
        raise EnforcerError(f"{error.filename}: {error.strerror}", hint="fix that, and run it again") from error
    finally:
        os.umask(mask)
    if root.live:
        from enforcer.cli.setup import hold

        root.done += hold.as_steps(hold.rebuild_images(options.socket))
    if options.json:
        output.json({"schema": 1, "done": [{"did": word, "what": what} for word, what in root.done]})
        return Exit.OK
    for word, what in root.done:
        output.line(f"{word:<6} {for_terminal(what, 1024)}")
    if not options.root:
        first = start_advice(usual="")
        output.line(_WHILE_OFF.format(first) if first else _NEXT_STEPS)
        for name in units.requiring("enforcerd") if units.has_systemd() else ():
            output.line(f"But that would restart {for_terminal(name)} too. First {units.NOT_REQUIRES}.")
    return Exit.OK


def _refuse_options_of_etcd(options: Namespace) -> None:
    for name in _ETCD_OPTIONS:
        if getattr(options, name) not in (None, False):
            raise UsageError(f"--{name.replace('_', '-')} needs --etcd", hint="add --etcd URL..., or leave it out")


def _refuse_stray_options(options: Namespace) -> None:
    if options.host_id is not None or options.reserve:
        raise UsageError("--host-id and --reserve need --pair", hint="add --pair with the small shared disk")
    if options.io_timeout is not None:
        raise UsageError("--io-timeout needs --pair", hint="or set io_timeout in [store]")
    if options.kubeconfig:
        raise UsageError("--kubeconfig needs --kubernetes", hint="add --kubernetes")


def _check_node(prefix: Path) -> None:
    """Check that the units can safely run this Python.

    They run it as root and isolated, so it sees no package of a user.
    """
    if os.geteuid():
        raise PermissionRefused("only root may write units and settings", hint="sudo enforcer setup")
    for place in (*reversed(prefix.resolve().parents), prefix):
        if not place.exists():
            raise UsageError(f"{place} is not there", hint=_VENV_HINT)
        if place.stat().st_uid:
            raise EnforcerError(f"{place} belongs to a user, who could change what root runs", hint=_VENV_HINT)
    if subprocess.run([prefix / "bin/python3", "-I", "-c", "import enforcer"], capture_output=True).returncode:
        raise EnforcerError(
            f"{prefix}/bin/python3 -I does not find the package, so no unit would start", hint=_VENV_HINT
        )
