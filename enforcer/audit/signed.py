# SPDX-License-Identifier: GPL-2.0-or-later
"""Names the user behind a note, in the same way in the journal and in every view."""


def signed(sentence: str, user: str) -> str:
    return f"{sentence} (by {user})" if user else sentence
