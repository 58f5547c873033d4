# SPDX-License-Identifier: GPL-2.0-or-later
"""The copies of the policy and the settings that loaded last, as 0.7.0 names and writes them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from enforcer import settings
from enforcer.daemon.config import last_policy
from enforcer.policy import parse

SAMPLE = (
    r'{"schema": 1, "files": [["/etc/enforcer/policy.d/10-site.toml", "# Z\u00fcrich\n[defaults]\n'
    r'multi_attached = \"lease\"\n"], ["/usr/lib/enforcer/policy.d/90-default.toml", "[defaults]\n'
    r'multi_attached = \"refuse\"\ndeadline = \"9s\"\n"]]}'
)
FILES = {
    "/etc/enforcer/policy.d/10-site.toml": '# Zürich\n[defaults]\nmulti_attached = "lease"\n'.encode(),
    "/usr/lib/enforcer/policy.d/90-default.toml": b'[defaults]\nmulti_attached = "refuse"\ndeadline = "9s"\n',
}
NAMES = {"/etc/enforcer/enforcer.toml": "last-policy.json", "/root/other.toml": "last-policy-46ef6289.json"}


def with_state_in(place: Path, file: str) -> settings.Settings:
    return replace(settings.parse(f'[paths]\nstate_dir = "{place}"\n'), file=file)


@pytest.mark.parametrize(("file", "name"), NAMES.items())
def test_the_sample_of_the_policy_is_read_and_written_again_as_it_is(tmp_path, file, name):
    (tmp_path / name).write_text(SAMPLE)
    recalled = last_policy.load(with_state_in(tmp_path, file))
    assert recalled == parse.from_contents(FILES, generation=1) and recalled.defaults.multi_attached == "lease"
    last_policy.save(with_state_in(tmp_path / "new", file), FILES)
    assert (tmp_path / "new" / name).read_text() == SAMPLE


def test_the_copy_of_the_settings_is_the_file_itself_under_a_hidden_name(tmp_path):
    text = f'# The site\'s own comment.\n[node]\nname = "node-1"\n[paths]\nstate_dir = "{tmp_path}"\n'
    file, copy = tmp_path / "enforcer.toml", tmp_path / ".enforcer.toml.last"
    file.touch(0o644)
    file.write_text(text)
    settings.save_copy(str(file))
    assert copy.read_text() == text
    file.write_text("[nod")
    assert settings.load_for_start(file).node.name == "node-1"
