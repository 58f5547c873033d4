# SPDX-License-Identifier: GPL-2.0-or-later
"""Reading the steps of a page, and comparing its output with a real one."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tools.lab.machines.images import CHECKOUT
from tools.lab.systems import page
from tools.lab.systems.page import Command, PageError, Section

PAGE = """\
# Title

1. Type `enforcer status`:

   ```console
   # enforcer status | grep policy
   policy     generation 1

     indented
   root@node-2:~# umount /mnt
   ```

```toml
[store]
```
"""


def test_steps_come_in_their_order_with_line_node_and_output() -> None:
    assert page.steps(PAGE, "p.md") == [
        Command(6, "", "enforcer status | grep policy", ["policy     generation 1", "", "  indented"]),
        Command(10, "node-2", "umount /mnt", []),
        Section(13, "[store]\n"),
    ]


def test_a_backslash_continues_a_command() -> None:
    assert page.steps("```console\n# ls \\\n    -l\ntotal 0\n```", "p.md") == [Command(2, "", "ls -l", ["total 0"])]


def test_getting_started_takes_one_command_of_ours_and_no_edit_until_a_node_enforces() -> None:
    steps = page.steps((CHECKOUT / "docs/getting-started.md").read_text(), "docs/getting-started.md")
    assert all(isinstance(step, Command) for step in steps)
    for node in ("node-1", "node-2"):
        typed = [step.text for step in steps if isinstance(step, Command) and step.node in ("", node)]
        assert [text.split()[1] for text in typed[:3] if text.startswith("enforcer")] == ["setup"]
        assert not any("policy" in text for text in typed)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("```sh\nls\n```", "1: a block of the kind 'sh'"),
        ("```\n# ls\n```", "1: a block of the kind ''"),
        ("~~~console\n# ls\n~~~", "1: this looks like code"),
        ("> ```console\n> # ls\n> ```", "1: this looks like code"),
        ("Type:\n\n    # ls", "3: this looks like code"),
        ("```console\n# ls", "1: the block is empty or does not end"),
        ("```console\n```", "1: the block is empty or does not end"),
        ("  ```console\n# ls\n  ```", "1: the block is empty or does not end"),
        ("```console\nls\n```", "2: this line has no known prompt"),
        ("```console\n# ls\n...\n$ ls\n```", "4: this line has no known prompt"),
        ("```console\n# ls\n...\nroot@node-1:/tmp# ls\n```", "4: this line has no known prompt"),
        ("Then\nrun `enforcer policy reload`.", "2: `enforcer policy reload` is never run"),
    ],
)
def test_anything_that_would_stay_unchecked_is_an_error_with_its_line(text: str, said: str) -> None:
    with pytest.raises(PageError, match=f"^p.md:{said}"):
        page.steps(text, "p.md")


@given(st.lists(st.sampled_from(["```console", "```", "  ```", "  # ls", "root@a:~# ls", "$ ls", "words", ""])))
def test_a_page_is_refused_or_each_of_its_prompts_is_a_command(lines: list[str]) -> None:
    try:
        found = page.steps("\n".join(lines), "p.md")
    except PageError:
        return
    assert sum(isinstance(step, Command) for step in found) == lines.count("root@a:~# ls")


@pytest.mark.parametrize(
    ("shown", "real"),
    [
        ("", ""),
        ("...", ""),
        ("a\n...\nd", "a\nb\nc\nd"),
        ("-- Saturday, 2026-12-19 --", "-- Monday, 2027-01-04 --"),
        ("20:32:12 E-00206e-2 in use since 20:32", "01:02:03 E-abcdef-2 in use since 01:02"),
        ("EX  live  2026-11-22 14:53  9   ext4", "EX  live  2027-01-04 01:02  12  ext4"),
        ("E-00206e-2 would", "E-abcdef-12  would"),
        ("dd[730] san", "dd[1204] san"),
        ("alive, next deadline in 27.6 s", "alive, next deadline in 9.0 s"),
    ],
)
def test_times_pids_events_tokens_widths_and_left_out_lines_may_differ(shown: str, real: str) -> None:
    assert page.difference(shown.splitlines(), real) == ""


@pytest.mark.parametrize(
    ("shown", "real"),
    [
        ("", "a warning"),
        ("a", ""),
        ("a", "a\nb"),
        ("...\na", "a\nb"),
        ("a\n...\nb", "b\na"),
        ("a...", "abcd"),
        ("a b", "ab"),
        ("  a", "a"),
        ("generation 2, digest 2e093c9e4ad4d404", "generation 1, digest 2e093c9e4ad4d404"),
        ("digest 2e093c9e4ad4d404", "digest 2e093c9e4ad4d405"),
        ("time to live 20.0 s", "time to live 30.0 s"),
        ("node-2  live  2026-11-22 14:53  12  ext4", "node-1  live  2026-11-22 14:53  12  ext4"),
    ],
)
def test_everything_else_is_compared_exactly(shown: str, real: str) -> None:
    assert page.difference(shown.splitlines(), real).startswith("--- the page\n+++ the real run\n")


def test_a_later_command_names_the_real_event() -> None:
    table = page.events(["Event E-6151a2-2"], "Event E-abcdef-13")
    assert page.substituted("enforcer explain E-6151a2-2", table) == "enforcer explain E-abcdef-13"


def test_an_example_address_is_not_replaced_inside_a_longer_one() -> None:
    assert page.substituted("192.0.2.1 192.0.2.10", {"192.0.2.1": "a"}) == "a 192.0.2.10"
