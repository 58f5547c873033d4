# SPDX-License-Identifier: GPL-2.0-or-later
"""An interpreter for Ansible's modules in a guest, which starts in a fraction of the time. It runs as a service there.

Each task imports half of the standard library, and compiles Ansible's own from a zip file. That takes an emulated CPU
12 s. ``INTERPRETER`` hands its script to a fork of this process instead, which has done both before.
"""

from __future__ import annotations

import atexit
import importlib
import marshal
import os
import signal
import sys
import traceback
import zipimport
import zlib
from pathlib import Path
from types import CodeType

INTERPRETER = "/usr/local/bin/warm-python"
_HOME = Path("/run/warm")
_CLIENT = """#!/bin/sh
exec 5<&0 6>&1 7>&2
mkfifo /run/warm/$$ && echo $$ "$1" > /run/warm/requests && read -r status < /run/warm/$$
exit "${status:-1}"
"""
_IMPORTED = """
argparse ast base64 configparser ctypes dataclasses datetime decimal filecmp glob grp hashlib inspect json locale
pkgutil platform pwd random runpy select selectors shlex shutil socket subprocess syslog tempfile typing zipfile
"""
_compile_source = vars(zipimport)["_compile_source"]


def _compile_once(path: str, source: bytes) -> CodeType:
    kept = _HOME / f"code-{len(source)}-{zlib.crc32(source)}"
    if not kept.exists():
        draft = kept.with_suffix(f".{os.getpid()}")
        draft.write_bytes(marshal.dumps(_compile_source(path, source)))
        draft.rename(kept)
    code: CodeType = marshal.loads(kept.read_bytes())
    return code


def _run(client: str, script: str = "") -> object:
    """Run the script, or the standard input, with the client's pipes. Returns the exit status."""
    for fd, flags in enumerate((os.O_RDONLY, os.O_WRONLY, os.O_WRONLY)):
        os.dup2(os.open(f"/proc/{client}/fd/{5 + fd}", flags), fd)
    sys.argv = [script]
    try:
        exec(Path(script or "/dev/stdin").read_bytes(), {"__name__": "__main__", "__file__": script})
    except SystemExit as end:
        return end.code or 0
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
    return 0


def main() -> None:
    """Serve until the machine ends."""
    for name in _IMPORTED.split():
        importlib.import_module(name)
    vars(zipimport)["_compile_source"] = _compile_once
    _HOME.mkdir()
    os.mkfifo(_HOME / "requests")
    Path(INTERPRETER).write_text(_CLIENT)
    Path(INTERPRETER).chmod(0o755)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with open(_HOME / "requests", "r+b", buffering=0) as requests:
        for request in requests:
            if not os.fork():
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                words = request.decode().split()
                answer = _HOME / words[0]
                answer.write_text(f"{_run(*words)}\n")
                answer.unlink()
                os._exit(0)


if __name__ == "__main__":
    main()
