# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.site.findings``: writes the entries at the end of docs/findings.md from the table of codes.

An entry is a heading, a generated line, and details that are written by hand. The details are kept.
"""

from __future__ import annotations

import re
from pathlib import Path

from enforcer.model.findings import CODES

PAGE = Path(__file__).resolve().parents[2] / "docs/findings.md"
_CODE = re.compile(r"(?:^|(?<=: ))(?:enforcer|systemctl|journalctl|crm_mon) [^;]+|\[\w+\]|/dev/\S+|--[\w-]+")


def current(page: str) -> str:
    """Return the page with one entry for each code, in the order of the codes."""
    text, *parts = re.split(r"^### (.+)\n", page, flags=re.M)
    old = dict(zip(parts[::2], parts[1::2], strict=True))
    for name, code in CODES.items():
        remedy = _CODE.sub(r"`\g<0>`", code.remedy)
        summary = f"**{code.severity.capitalize()}:** {code.clause}. **Remedy:** {remedy}."
        details = re.sub(r"\A\s*.*\*\*Remedy:\*\*.*", "", old.get(name, "")).strip()
        text = f"{text.rstrip()}\n\n### {name}\n\n{summary}\n\n{details}"
    return text.rstrip() + "\n"


if __name__ == "__main__":
    PAGE.write_text(current(PAGE.read_text()))
