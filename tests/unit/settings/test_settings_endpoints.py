# SPDX-License-Identifier: GPL-2.0-or-later
"""The URLs of etcd as people paste them."""

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer import settings
from enforcer.cli import arguments
from enforcer.cli.setup import etcd

URLS = ("http://a.example:2379", "http://[2001:db8::1]:2379")
AROUND = ["{}", " {},\n", "[{}]", "[ {} ]", "--endpoints={}", 'ETCDCTL_ENDPOINTS="{}"', "- {}"]
BETWEEN = [",", ", ", " ", ";", "\r\n", "\n  - ", ", \\\n", "\xa0"]
PARSER = arguments.parser()


def read(value):
    return settings.parse(f"[store]\nkind = 'etcd'\nendpoints = {json.dumps(value)}").store.endpoints


@given(*map(st.sampled_from, (AROUND, BETWEEN, ["{}", '"{}"', "'{}'", "\u201c{}\u201d"], ["http", "HTTP"])))
def test_a_pasted_list_gives_its_urls_in_the_settings_and_in_setup(around, between, quoted, scheme):
    text = around.format(between.join(quoted.format(url.replace("http", scheme)) for url in URLS))
    assert read(text) == read([text]) == URLS
    options = PARSER.parse_args(["setup", "--cluster", "a", f"--etcd={text}", "--etcd", URLS[0] + "/"])
    assert etcd._store_keys(options, Path("/"))["endpoints"] == [*URLS]


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("a:2379", 'neither https:// nor http://. Write "https://a:2379"'),
        ("http://[::1]", 'no port. Write "http://[::1]:2379"'),
        ("http://a:237900", "above 65535"),
        ("http://a:1/health", 'a path. Write "http://a:1"'),
        ("one=http://a:2380,two=http://b:2380", "peer URL"),
        ("http://2001:db8::1:2379", "in brackets"),
        ("http://u:secret,word@a:1", "names a user"),
        (" ", "not a URL"),
    ],
)
def test_what_would_need_a_guess_is_refused_with_its_cause(url, said):
    with pytest.raises(settings.SettingsErrors) as raised:
        read([url])
    assert said in str(raised.value) and "secret" not in str(raised.value)
