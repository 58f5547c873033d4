# SPDX-License-Identifier: GPL-2.0-or-later
"""Strict parsing of the XML that Pacemaker's programs print: a missing value must not mean "no"."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element


class UnreadableOutput(Exception):
    """Pacemaker's answer cannot be understood, or says that it does not know; one clause."""


def parse(text: bytes, program: str) -> Element:
    from xml.etree import ElementTree  # every daemon loads this module, but only a node with Pacemaker has XML

    if b"<!DOCTYPE" in text or b"<!ENTITY" in text:
        raise UnreadableOutput(f"{program} gave XML with a document type")
    try:
        return ElementTree.fromstring(text)
    except (ElementTree.ParseError, ValueError):
        raise UnreadableOutput(f"{program} gave no XML") from None


def child(parent: Element, tag: str) -> Element:
    found = parent.find(tag)
    if found is None:
        raise UnreadableOutput(f"<{tag}> is missing in <{parent.tag}>")
    return found


def required_attribute(element: Element, key: str) -> str:
    value = element.get(key)
    if not value:
        raise UnreadableOutput(f"{key} is missing in <{element.tag}>")
    return value


def boolean_attribute(element: Element, key: str) -> bool:
    value = element.get(key)
    if value not in ("true", "false"):
        raise UnreadableOutput(f"{key} of <{element.tag}> is {value!r}, neither true nor false")
    return value == "true"
