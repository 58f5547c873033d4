# SPDX-License-Identifier: GPL-2.0-or-later
"""Append the user's name to a note, in the same way in the journal and in every view."""


def with_user(sentence: str, user: str) -> str:
    return f"{sentence} (by {user})" if user else sentence
