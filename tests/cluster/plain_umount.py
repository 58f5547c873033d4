# SPDX-License-Identifier: GPL-2.0-or-later
"""Does as a plain umount(2) does with a rule on it: ``plain_umount.py PLACE report|stop|migrate``.

The kernel has the mount in use while the caller waits, and no process has it open. So here a descriptor is on its way
through a socket.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

place, what = sys.argv[1:]
number = next(x.split()[0] for x in Path("/proc/self/mountinfo").read_text().splitlines() if f" {place} " in x)
here, there = socket.socketpair()
path = os.open(place, os.O_PATH)
socket.send_fds(here, [b"x"], [path])
os.close(path)
words = [sys.executable, "-m", "enforcer.umount.for_caller", number, str(os.getpid()), what, "60"]
asked = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, pass_fds=[])
assert asked.stdin is not None and asked.stdout is not None
said = json.loads(asked.stdout.readline())
here.close()
there.close()
done = subprocess.run(["umount", place], capture_output=True, text=True)
gone = f" {place} " not in Path("/proc/self/mountinfo").read_text()
asked.stdin.write("unmounted\n" if gone else "busy\n")
asked.stdin.close()
asked.wait()
print(json.dumps({"said": said, "gone": gone, "wrong": done.stderr}))
