# SPDX-License-Identifier: GPL-2.0-or-later
"""An existence check that does not mistake an error for a missing file.

From Python 3.14 on, ``Path.exists()`` is False after every error, such as EACCES or EIO.
"""

from __future__ import annotations

import errno
from pathlib import Path


def exists(path: Path) -> bool:
    """Return True if the path leads to a file. Raises OSError if that cannot be determined."""
    try:
        path.stat()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return False
    except ValueError:  # no file has a NUL in its name
        return False
    return True
