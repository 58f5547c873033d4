# SPDX-License-Identifier: GPL-2.0-or-later
"""The manual lists its pages, and every link or name of a page leads somewhere."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import xml.etree.ElementTree as ElementTree
from pathlib import Path

import pytest
import yaml
from lab_manual import leads_somewhere, named_in_messages

from enforcer.model.findings import CODES
from enforcer.util import manual
from enforcer.util.manual import manual_page

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = sorted(
    path
    for pattern in ("*.md", "docs/**/*.md", "policy/**/*.md")
    for path in ROOT.glob(pattern)
    if not path.name.startswith(".")
)
PAGES = [path for path in DOCUMENTS if ROOT / "docs" in path.parents]
PAGE_NAME = re.compile(r"[a-z]\.md(?![\w.])|/usr/share/doc")


def anchors(text: str) -> set[str]:
    """Names that a heading gets on the usual forges."""
    prose = re.sub(r"^```.*?^```", "", text, flags=re.M | re.S)
    titles = re.findall(r"^#+ +(.+?)\s*$", prose, re.M)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


def links(document: Path) -> list[str]:
    """All links of a page but those to the web."""
    prose = re.sub(r"^```.*?^```", "", document.read_text(), flags=re.M | re.S)
    found = re.findall(r"\]\(([^)\s]+)\)", prose) + re.findall(r'(?:src|href)="([^"]+)"', prose)
    return [link for link in found if not re.match(r"[a-z]+:", link)]


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links(document: Path) -> None:
    for link in links(document):
        name, _, anchor = link.partition("#")
        target = (document.parent / name).resolve() if name else document
        assert target.exists(), f"{document.name}: {link}"
        if anchor:
            assert anchor in anchors(target.read_text()), f"{document.name}: {link}"


def test_links_of_the_installed_pages_lead_somewhere(tmp_path: Path) -> None:
    subprocess.run([ROOT / "tools/packaging/install-docs.sh"], env={**os.environ, "DESTDIR": str(tmp_path)}, check=True)
    place = tmp_path / "usr/share/doc/mount-enforcer"
    pages = sorted(place.rglob("*.md"))
    assert place / "README.md" in pages and place / "docs/getting-started.md" in pages
    broken = [
        f"{page.relative_to(place)}: {link}"
        for page in pages
        for link in links(page)
        if not (page.parent / link.partition("#")[0]).exists()
    ]
    assert broken == []


def test_the_manual_lists_every_page_exactly_once() -> None:
    contents = ROOT / "docs/README.md"
    listed = [contents.parent / link for link in links(contents) if link.endswith(".md")]
    assert sorted([contents, *listed]) == PAGES


def test_every_page_that_a_message_a_unit_or_a_policy_file_names_exists() -> None:
    """Page names are in lower case, unlike those of other projects that comments cite. roff writes a hyphen as \\-."""
    named = {
        (str(path.relative_to(ROOT)), page)
        for folder in ("enforcer", "policy", "tools/shipped", "tools/examples", "docs/man", "docs/monitoring")
        for path in (ROOT / folder).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
        for page in re.findall(r"docs/[a-z-]+\.md", path.read_text(errors="replace").replace("\\-", "-"))
    }
    assert named and {(path, page) for path, page in named if not (ROOT / page).exists()} == set()


def test_each_page_and_heading_that_a_message_names_exists() -> None:
    named = [manual_page(*arguments) for arguments in named_in_messages()]
    assert named and [words for words in named if not leads_somewhere(words, ROOT / "docs")] == []


def test_messages_name_a_page_only_by_its_installed_path() -> None:
    found = []
    for file in set((ROOT / "enforcer").rglob("*.py")) - {Path(manual.__file__)}:
        if PAGE_NAME.search(text := file.read_text()):
            nodes = list(ast.walk(ast.parse(text)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            strings = (str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
            found += [f"{file.name}: {each}" for each in strings if PAGE_NAME.search(each)]
    assert found == []


@pytest.mark.parametrize(
    ("modules", "prefix"),
    [
        ("usr/lib/python3/dist-packages", "usr"),
        ("usr/lib/mount-enforcer/lib/python3/site-packages", "usr"),
        ("opt/mount-enforcer-chart/0.7.0-1/lib/python3/dist-packages", "opt/mount-enforcer-chart/0.7.0-1"),
        ("opt/mount-enforcer/lib/python3.11/site-packages", "usr"),
        ("root/.local/lib/python3.11/site-packages", "root/.local"),
        ("usr/lib/python3/dist-packages", ""),
    ],
    ids=["deb", "rpm", "chart", "make install", "pip --user", "documents left out"],
)
def test_a_hint_names_the_manual_of_its_own_installation(modules: str, prefix: str, monkeypatch) -> None:
    page = f"/{prefix}/share/doc/mount-enforcer/docs/findings.md" if prefix else ""
    module = {"__file__": f"/{modules}/enforcer/util/manual.py"}
    with monkeypatch.context() as node:
        node.setattr("os.access", lambda path, _: path == page)
        exec(Path(manual.__file__).read_text(), module)
    assert module["manual_page"]("findings") == (page or "docs/findings.md of the sources")


def test_each_alert_links_to_its_entry() -> None:
    (group,) = yaml.safe_load((ROOT / "docs/monitoring/alerts.yml").read_text())["groups"]
    for rule in group["rules"]:
        page, anchor = rule["annotations"]["runbook"].removeprefix("/usr/share/doc/mount-enforcer/").split("#")
        assert {anchor.replace("{{ $labels.code }}", code) for code in CODES} <= anchors((ROOT / page).read_text())
        assert re.findall(r'code="(.+?)"', rule["expr"]) in ([], [anchor])


def test_the_picture_is_whole() -> None:
    root = ElementTree.parse(ROOT / "docs/refusal.svg").getroot()
    assert root.tag.endswith("svg") and "EBUSY" in "".join(root.itertext()).replace("\xa0", " ")


def test_no_picture_shows_the_disks_that_only_the_lab_has() -> None:
    pictures = [*ROOT.glob("docs/**/*.svg"), ROOT / "docs/pictures/page.html"]
    assert ROOT / "docs/pictures/top.svg" in pictures
    assert [picture.name for picture in pictures if re.search(r"virtio-(checkout|modules)", picture.read_text())] == []


def test_manual_pages_are_named_where_they_are_installed() -> None:
    pages = sorted((ROOT / "docs/man").iterdir())
    assert pages and all(re.fullmatch(r"[\w.-]+\.[1-8]", page.name) for page in pages)


def test_changelog_starts_with_this_version() -> None:
    from enforcer import __version__

    versions = re.findall(r"^## \[([\d.]+)\]", (ROOT / "CHANGELOG.md").read_text(), re.M)
    assert versions[0] == __version__
    assert f'version = "{__version__}"' in (ROOT / "pyproject.toml").read_text()


def test_files_named_by_the_tour_and_the_design_reasons_exist_and_the_drawing_fits() -> None:
    """A path is one below ``enforcer/``, or of the whole tree; a bare name is a file that the page has led to."""
    text = "".join((ROOT / "docs" / name).read_text() for name in ("architecture.md", "design.md"))
    drawings = re.findall(r"^```\n(.*?)^```", text, re.M | re.S)
    named = set(re.findall(r"`([\w/*-]+\.(?:py|h|c))`", text))
    named |= {name for drawing in drawings for name in re.findall(r"[\w/*-]+\.(?:py|h)\b", drawing)}
    files = [path for top in ("enforcer", "bpf") for path in (ROOT / top).rglob("*.*")]
    missing = {
        name
        for name in named
        if not any(ROOT.glob(name)) and not any((ROOT / "enforcer").glob(name))
        if "/" in name or not any(path.name == name for path in files)
    }
    assert named and missing == set()
    assert max(len(line) for drawing in drawings for line in drawing.splitlines()) <= 100


def test_the_functions_by_which_the_architecture_page_follows_a_mount_are_in_their_files() -> None:
    text = (ROOT / "docs/architecture.md").read_text()
    rows = re.findall(r"^\| [\d, to]+ \| `([\w/.]+)` \| (.+?) \|$", text, re.M)
    missing: list[str] = []
    for name, functions in rows:
        source = next(path for path in (ROOT / name, ROOT / "enforcer" / name) if path.exists()).read_text()
        for function in re.findall(r"`(\w+)`", functions):
            if not re.search(rf"^(?:int BPF_PROG\(|static .+[ *]|int | *(?:async )?def ){function}[(,]", source, re.M):
                missing.append(f"{name}: {function}")
    assert rows and missing == []


def test_the_readme_installs_with_the_commands_that_guests_type_from_getting_started() -> None:
    shown = (ROOT / "README.md").read_text().partition("## Install")[2].split("```")[1].removeprefix("sh")
    page = (ROOT / "docs/getting-started.md").read_text().replace("\\\n", "")
    typed = re.findall(r"^ +\S*# (.+)", page, re.MULTILINE)[:3]
    assert shown.replace("\\\n", "").split() == " ".join(typed).split()
