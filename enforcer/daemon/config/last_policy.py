# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps a copy of the policy files that loaded last. Without it, a typo would leave the next boot without a gate."""

from __future__ import annotations

import contextlib
import json
import os
import zlib
from collections.abc import Mapping
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.policy import parse
from enforcer.policy.parse import PolicyErrors
from enforcer.policy.rules import Policy
from enforcer.settings import DEFAULT_PATH, Settings


def file_for(settings: Settings) -> Path:
    """Name the copy. A trial with other settings has its own, even if it shares the state directory."""
    is_usual = settings.file in ("", DEFAULT_PATH)
    suffix = "" if is_usual else f"-{zlib.crc32(os.fsencode(settings.file)):08x}"
    return Path(settings.paths.state_dir, f"last-policy{suffix}.json")


def save(settings: Settings, contents: Mapping[str, bytes]) -> None:
    """Replace the copy if it differs. Raises OSError."""
    file = file_for(settings)
    text = json.dumps({"schema": 1, "files": [[name, content.decode()] for name, content in contents.items()]})
    file.parent.mkdir(parents=True, exist_ok=True, mode=0o750)
    atomic_file.update(file, text.encode(), mode=0o600)


def load(settings: Settings) -> Policy | None:
    """Load the copy as the first generation. Returns None if there is no whole one."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError, PolicyErrors):
        files = json.loads(file_for(settings).read_bytes())["files"]
        return parse.from_contents({name: text.encode() for name, text in files}, generation=1)
    return None
