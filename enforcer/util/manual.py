# SPDX-License-Identifier: GPL-2.0-or-later
"""Names pages of the manual by the path that they have in this installation."""

from __future__ import annotations

import os


def _find_manual() -> str:
    """Return the manual's directory, or "" if the system leaves documents out.

    The packages, the wheel and the chart all put it below the prefix that holds this code.
    """
    top = __file__.rsplit("/", 3)[0]  # pathlib would slow the start of each command
    places = [top]  # a checkout
    while top:
        places.append(f"{top}/share/doc/mount-enforcer")
        top = top.rpartition("/")[0]
    places.append("/usr/share/doc/mount-enforcer")  # "make install" keeps only this copy
    return next((f"{place}/docs" for place in places if os.access(f"{place}/docs/findings.md", os.F_OK)), "")


_MANUAL = _find_manual()


def manual_page(name: str, heading: str = "") -> str:
    """Return the words that lead a reader on this node to a page, such as "disks", and to one of its headings."""
    page = f"{_MANUAL}/{name}.md" if _MANUAL else f"docs/{name}.md of the sources"
    return f'{page}, "{heading}"' if heading else page
