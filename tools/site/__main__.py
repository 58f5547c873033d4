# SPDX-License-Identifier: GPL-2.0-or-later
"""``make site``: builds the manual as a web site in build/site."""

import subprocess
import sys

from tools.lab.kernels import KernelError
from tools.lab.machines.images import CHECKOUT
from tools.site.build import build

if __name__ == "__main__":
    try:
        build(CHECKOUT / "build/site")
    except PermissionError as error:
        sys.exit(f"site: cannot write {error.filename}; run it as root, or move the cache with ENFORCER_CACHE=DIR")
    except (OSError, KernelError, subprocess.CalledProcessError) as error:
        sys.exit(f"site: cannot build it: {error}")
    print("site: open build/site/index.html")
