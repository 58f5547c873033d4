# SPDX-License-Identifier: GPL-2.0-or-later
"""Let the reader of a page choose a node and an effect, with radio buttons and CSS alone.

Values are numbered, because nothing from a log may become an attribute or a selector.
"""

from __future__ import annotations

from collections.abc import Iterator
from xml.etree.ElementTree import Element

from enforcer.util.escape import for_terminal

_COLUMNS = {"node": "node", "holder": "node", "effect": "effect"}


class HtmlFilter:
    def __init__(self) -> None:
        self._numbers: dict[str, dict[str, int]] = {"node": {}, "effect": {}}

    def mark(self, element: Element, column: str, value: str) -> None:
        """Show an element only while this value is chosen, or none. Other columns are ignored."""
        if key := _COLUMNS.get(column):
            numbers = self._numbers[key]
            element.set(f"data-{key}", str(numbers.setdefault(value, len(numbers))))

    def buttons(self) -> Iterator[Element]:
        """Yield the elements that must stand in the body, before all marked ones."""
        for key, numbers in self._numbers.items():
            if not numbers:
                continue
            yield _with_text(Element("span", {"class": "filter"}), key.capitalize())
            for value, number in (("all", "all"), *sorted(numbers.items())):
                chosen = {"checked": ""} if number == "all" else {}
                yield Element("input", chosen, type="radio", name=key, id=f"{key}-{number}")
                yield _with_text(Element("label", {"for": f"{key}-{number}"}), value)
            if key == "effect":
                yield _with_text(Element("span", {"class": "quiet"}), "applies to the records at the end")
            yield Element("br")

    def style(self) -> str:
        return "".join(
            f'#{key}-{number}:checked ~ * [data-{key}]:not([data-{key}="{number}"]) {{ display: none; }}\n'
            for key, numbers in self._numbers.items()
            for number in numbers.values()
        )


def _with_text(element: Element, text: str) -> Element:
    element.text = for_terminal(text)
    return element
