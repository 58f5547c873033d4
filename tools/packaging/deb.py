# SPDX-License-Identifier: GPL-2.0-or-later
"""One package for Debian 12 and 13 (deb(5), deb-control(5)). The files in ``debian/`` are its control files."""

from __future__ import annotations

import email.utils
import hashlib
import os
import shutil
import subprocess
import time
from pathlib import Path

from enforcer import __version__
from enforcer.install.layout import LOGROTATE
from tools.packaging import tree

MODULES = "usr/lib/python3/dist-packages"
_HERE = Path(__file__).with_name("debian")
_CHANGELOG = (
    "mount-enforcer ({version}) unstable; urgency=medium\n\n  * CHANGELOG.md lists the changes.\n\n -- {by}  {at}\n"
)


def pack(top: Path, into: Path, version: str = __version__) -> Path:
    """Make a package of what ``tree.lay_out`` has put below ``top``. Raises OSError, CalledProcessError."""
    machine = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    by = f"{os.environ.get('DEBFULLNAME', 'mount-enforcer')} <{os.environ.get('DEBEMAIL', 'maintainers@example.org')}>"
    at = email.utils.formatdate(float(os.environ.get("SOURCE_DATE_EPOCH", time.time()))).replace("-0000", "+0000")
    tree.write_packed(top / tree.DOCS / "changelog.gz", _CHANGELOG.format(version=version, by=by, at=at).encode())
    shutil.copyfile(_HERE / "copyright", top / tree.DOCS / "copyright")
    overrides = top / "usr/share/lintian/overrides"
    overrides.mkdir(parents=True)
    shutil.copyfile(_HERE / "lintian-overrides", overrides / "mount-enforcer")

    files = {path.relative_to(top): path.read_bytes() for path in sorted(top.glob("usr/**/*")) if path.is_file()}
    size_kib = sum(len(data) // 1024 + 1 for data in files.values())
    control = top / "DEBIAN"
    control.mkdir()
    facts = {"version": version, "machine": machine, "by": by, "size_kib": size_kib}
    (control / "control").write_text((_HERE / "control").read_text().format(**facts))
    (control / "conffiles").write_text(LOGROTATE + "\n")
    (control / "md5sums").write_text(
        "".join(f"{hashlib.md5(data).hexdigest()}  {path}\n" for path, data in files.items())
    )
    for script in ("preinst", "postinst", "prerm", "postrm"):
        (control / script).write_text(tree.script(_HERE / script))
        (control / script).chmod(0o755)
    package = into / f"mount-enforcer_{version}_{machine}.deb"
    subprocess.run(
        ["dpkg-deb", "--root-owner-group", "-Zxz", "-b", top, package], check=True, stdout=subprocess.DEVNULL
    )
    return package
