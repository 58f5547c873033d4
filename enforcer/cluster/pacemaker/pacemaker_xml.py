# SPDX-License-Identifier: GPL-2.0-or-later
"""Strict reading of the XML that Pacemaker's programs print: a missing word must not become a "no"."""

from __future__ import annotations

import xml.etree.ElementTree as ElementTree


class Unreadable(Exception):
    """Pacemaker's answer cannot be understood, or says that it does not know; one clause."""


def parse(text: bytes, program: str) -> ElementTree.Element:
    if b"<!DOCTYPE" in text or b"<!ENTITY" in text:
        raise Unreadable(f"{program} gave XML with a document type")
    try:
        return ElementTree.fromstring(text)
    except (ElementTree.ParseError, ValueError):
        raise Unreadable(f"{program} gave no XML") from None


def child(parent: ElementTree.Element, tag: str) -> ElementTree.Element:
    found = parent.find(tag)
    if found is None:
        raise Unreadable(f"<{tag}> is missing in <{parent.tag}>")
    return found


def word(element: ElementTree.Element, key: str) -> str:
    value = element.get(key)
    if not value:
        raise Unreadable(f"{key} is missing in <{element.tag}>")
    return value


def truth(element: ElementTree.Element, key: str) -> bool:
    value = element.get(key)
    if value not in ("true", "false"):
        raise Unreadable(f"{key} of <{element.tag}> is {value!r}, neither true nor false")
    return value == "true"
