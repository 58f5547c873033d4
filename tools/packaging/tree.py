# SPDX-License-Identifier: GPL-2.0-or-later
"""The files of a package, below a directory."""

from __future__ import annotations

import gzip
import os
import shutil
import subprocess
import tomllib
from pathlib import Path

from enforcer import __version__
from enforcer.cli import completions
from enforcer.install import layout
from enforcer.install.layout import File
from enforcer.install.node import InstallRoot
from tools.packaging.bpf import ROOT

DOCS = "usr/share/doc/mount-enforcer"
# Not all that lies there: an administrator may have put an inventory, values or keys beside them.
_ROLLOUT = {
    "ansible": ("README*", "site.yml", "roles/mount_enforcer/*/*.yml", "roles/mount_enforcer/*/*.j2"),
    "chart": ("README*", "Chart.yaml", "values.yaml", "values.schema.json", "files/*.yaml", "templates/[!.]*"),
}
_PROGRAM = "#!{prefix}/bin/python3 -I\nimport sys\n\nfrom enforcer.{part}.main import main\n\nsys.exit(main())\n"


def lay_out(top: Path, modules: str, prefix: Path = Path("/usr")) -> None:
    """Write the files for a node whose ``prefix/bin/python3`` finds packages in ``modules``.

    The object must be compiled. Raises OSError.
    """
    root = InstallRoot(top)
    wheel = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    for source, target in {"enforcer": "enforcer", **wheel["force-include"]}.items():
        shutil.copytree(ROOT / source, root.at(modules) / target, ignore=shutil.ignore_patterns("__pycache__", ".*"))
    root.put(layout.shipped(prefix))
    root.put({path: File(text) for path, text in completions.scripts().items()})
    for name, part in layout.PROGRAMS.items():
        root.put({f"/usr/sbin/{name}": File(_PROGRAM.format(prefix=prefix, part=part))})
    for part in _ROLLOUT:
        files = rollout_files(part).items()
        root.put({f"/usr/share/mount-enforcer/{part}/{name}": File(data.decode()) for name, data in files})
    root.at(layout.POLICY).mkdir(parents=True)
    subprocess.run([ROOT / "tools/packaging/install-docs.sh"], env={**os.environ, "DESTDIR": str(top)}, check=True)
    for page in list(top.glob("usr/share/man/*/*")):
        write_packed(page.with_name(page.name + ".gz"), page.read_bytes())
        page.unlink()
    for path in (top, *top.rglob("*")):
        if not path.is_symlink():
            os.utime(path)  # dpkg and rpm set only those times to SOURCE_DATE_EPOCH that are later
            path.chmod(0o755 if path.is_dir() or path.read_bytes().startswith(b"#!") else 0o644)


def rollout_files(part: str) -> dict[str, bytes]:
    """Read the files of "ansible" or "chart". Raises OSError."""
    top = ROOT / "tools/rollout" / part
    return {str(file.relative_to(top)): file.read_bytes() for mask in _ROLLOUT[part] for file in sorted(top.glob(mask))}


def source_date() -> int:
    """Return SOURCE_DATE_EPOCH, or the commit's time. The files of an sdist have that time. Raises ValueError."""
    if given := os.environ.get("SOURCE_DATE_EPOCH"):
        if not given.isdecimal():
            raise ValueError(f"SOURCE_DATE_EPOCH must be seconds since 1970, not {given!r}")
        return int(given)
    # With --git-dir, git also reads a checkout of another user, as under sudo.
    command = ["git", f"--git-dir={ROOT / '.git'}", "log", "-1", "--no-show-signature", "--format=%ct"]
    try:
        return int(subprocess.check_output(command, stderr=subprocess.DEVNULL))
    except (OSError, subprocess.CalledProcessError):
        return int((ROOT / "pyproject.toml").stat().st_mtime)


def write_packed(path: Path, data: bytes) -> None:
    """As ``gzip -9n`` does."""
    path.write_bytes(gzip.compress(data, mtime=0))


def script(source: Path) -> str:
    """Read a script of a package, and put in the parts that both packages share."""
    text = source.read_text()
    for mark, name in {"DOWNGRADE": "downgrade.sh", "CHART": "chart-node.sh", "TOO_OLD": "too-old.sh"}.items():
        part = Path(__file__).with_name(name).read_text().partition("\n")[2]
        text = text.replace(f"# @{mark}@\n", part.replace("@VERSION@", __version__) + "\n")
    return text
