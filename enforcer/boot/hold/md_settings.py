# SPDX-License-Identifier: GPL-2.0-or-later
"""Decides from mdadm.conf(5) whether mdadm may assemble an array by itself.

If that is uncertain, it may.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

_CONTAINER_FORMATS = ("imsm", "ddf")


@dataclass(frozen=True, slots=True)
class MdSettings:
    arrays: tuple[tuple[str, dict[str, str]], ...] = ()  # the device of each ARRAY line, and its identity
    auto: tuple[str, ...] = ()

    @property
    def uuids(self) -> dict[str, str]:
        return {path: identity["uuid"] for path, identity in self.arrays if "uuid" in identity}

    def may_assemble(self, uuid: str, name: str) -> bool:
        is_container = len(uuid_digits(uuid)) != 32
        for path, identity in self.arrays:
            if "uuid" in identity and not is_container:
                if uuid_digits(identity["uuid"]) == uuid_digits(uuid):
                    return path.lower() != "<ignore>"
            elif path.lower() != "<ignore>" and identity.get("name", name).rpartition(":")[2] == name:
                return True
        for word in self.auto:
            if word == "-all":
                return False
            if not word.startswith("-") and (is_container or word[1:] not in _CONTAINER_FORMATS):
                return True
        return True


def parse(text: str) -> MdSettings:
    """Parse mdadm.conf.

    A line that begins with a blank continues the one before. Three letters of a keyword are enough.
    """
    lines: list[list[str]] = []
    for row in text.split("\n"):
        words = [re.sub("[\"']", "", word) for word in re.findall(r"""#.*|(?:"[^"]*"?|'[^']*'?|[^\s"'])+""", row)]
        words = [word for word in words if not word.startswith("#")]
        if lines and row.startswith((" ", "\t")):
            lines[-1] += words
        elif words:
            lines.append(words)

    def values(keyword: str) -> list[list[str]]:
        return [rest for first, *rest in lines if len(first) >= 3 and keyword.startswith(first.lower())]

    return MdSettings(
        tuple(map(_parse_array, values("array"))), tuple(x.lower() for each in values("auto") for x in each)
    )


def _parse_array(words: list[str]) -> tuple[str, dict[str, str]]:
    path = next((word for word in words if "=" not in word), "")
    identity = {key.lower(): value for key, is_set, value in (word.partition("=") for word in words) if is_set}
    return path if path.startswith(("/", "<")) else f"/dev/md/{path}", identity


def uuid_digits(uuid: str) -> str:
    """Strip the separators that mdadm ignores in a UUID."""
    return re.sub(r"[:.\s-]", "", uuid).lower()
