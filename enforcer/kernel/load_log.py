# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds in libbpf's log why the kernel refused an object. The patterns follow src/libbpf.c of libbpf 1.1 to 1.7."""

from __future__ import annotations

import re

_REASONS = (
    (
        r"^failed to resolve CO-RE relocation <\w+> \[\d+\] (struct|union|typedef) (\w+?)(?:___\w+)?\.(\S+)",
        r"it lacks the field \3 of \1 \2",
    ),
    (r"extern \(func ksym\) '(\w+)': not found", r"it lacks the kfunc \1"),
    (r"extern \(func ksym\) '(\w+)': func_proto .* incompatible", r"its kfunc \1 has other arguments"),
    (r"prog '(\w+)': failed to find kernel BTF type ID of '(\w+)'", r"it lacks the hook or function \2 (for \1)"),
)
_VERIFIER_LOG = re.compile(r"prog '(\w+)': -- BEGIN PROG LOAD LOG --\n(.*?)-- END PROG LOAD LOG --", re.DOTALL)
_STATISTICS = ("processed ", "verification time ", "stack depth ")  # they follow the verifier's reason


def find_reason(log: str) -> str:
    """Return one line on why the load failed, or "".

    It names the field, kfunc or hook that the kernel lacks, or else quotes the verifier.
    """
    for pattern, sentence in _REASONS:
        if found := re.search(pattern, log, re.MULTILINE):
            return found.expand(sentence)
    if found := _VERIFIER_LOG.search(log):
        for line in reversed(found[2].splitlines()):
            if line.strip() and not line.startswith(_STATISTICS):
                return f"its verifier says of {found[1]}: {line.strip()}"
    return ""
