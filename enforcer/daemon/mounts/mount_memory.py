# SPDX-License-Identifier: GPL-2.0-or-later
"""Save the known mounts for the next daemon of the same boot.

The kernel's table shows which filesystems are mounted, but not by whom, and not which have ended since.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Mapping
from pathlib import Path

from enforcer.linux.files import atomic_file
from enforcer.model.mounted import GuardedMount, read
from enforcer.util.escape import to_json

log = logging.getLogger(__name__)


class MountMemory:
    """A file with a line for the boot and one for each mount. What another boot has written means nothing now."""

    def __init__(self, path: Path, boot_id: str) -> None:
        self._path, self._boot_id = path, boot_id

    def load(self) -> Mapping[str, GuardedMount] | None:
        """Load the mounts by id, or return None if no daemon of this boot has written any."""
        try:
            head, *mounts = map(json.loads, self._path.read_bytes().splitlines())
            if head["boot_id"] != self._boot_id:
                return None
            return {mount.id: mount for mount in map(read, mounts)}
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            log.warning("%s cannot be read (%s): who has mounted what is not known any more", self._path, error)
            return None

    def save(self, mounts: Collection[GuardedMount]) -> None:
        """Write the mounts to the file. Do not call it on the event loop. Raises OSError."""
        lines = [to_json({"boot_id": self._boot_id})]
        lines += (to_json(mount.as_json()) for mount in mounts)  # one by one: no other thread runs during one to_json
        atomic_file.write(self._path, "\n".join(lines) + "\n")
