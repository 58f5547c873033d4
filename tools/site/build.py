# SPDX-License-Identifier: GPL-2.0-or-later
"""Copies the manual into the form that MkDocs needs, and builds it. Each page keeps its path in the checkout."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from tools.lab.environments import installed
from tools.lab.machines.images import CHECKOUT
from tools.lab.unpacked import unpacked

_WANTED = ("mkdocs==1.6.1", "markdown==3.9", "pymdown-extensions==10.16.1")  # exact: a new warning fails the build
_HERE = Path(__file__).parent
_MAN = CHECKOUT / "docs/man"
_SHOWN_AS_IT_IS = (".svg", ".png", ".html")


def build(site: Path) -> None:
    """Replace the folder ``site``. Raises CalledProcessError, KernelError, OSError."""
    mkdocs = installed("mkdocs", _WANTED) / "mkdocs"
    with tempfile.TemporaryDirectory() as folder:
        place = Path(folder)
        _stage(CHECKOUT / "README.md", place / "docs")
        shutil.copytree(_HERE / "theme", place / "theme")
        (place / "mkdocs.yml").write_text(f"{(_HERE / 'mkdocs.yml').read_text()}nav: {json.dumps(_menu())}\n")
        subprocess.run([mkdocs, "build", "--strict", "--site-dir", site], cwd=place, check=True)
    # A page that is opened as a file may load a script, but no JSON.
    (site / "search-index.js").write_text(f"const INDEX = {(site / 'search/search_index.json').read_text()};")
    shutil.rmtree(site / "search")


def _menu() -> list[object]:
    """Follow the table of contents."""
    menu: list[object] = [{"Overview": "README.md"}, {"Contents": "docs/README.md"}]
    for part in (CHECKOUT / "docs/README.md").read_text().split("\n## ")[1:]:
        pages = re.findall(r"^- \[(.+?)\]\((\S+\.md)\)", part, re.M)
        menu.append({part.partition("\n")[0]: [{title: f"docs/{name}"} for title, name in pages]})
    menu.append({"Manual pages": [f"docs/man/{page.name}.md" for page in sorted(_MAN.iterdir())]})
    return [*menu, {"Project": ["CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"]}]


def _stage(source: Path, top: Path) -> str:
    """Put a file or folder below ``top``, with all that it links to. Return what its name has gained there."""

    def link(found: re.Match[str]) -> str:
        return found[0].rstrip("/") + _stage((source.parent / found[0]).resolve(), top)

    gained = "" if source.suffix in (".md", *_SHOWN_AS_IT_IS) else ".md"
    target = top / f"{source.relative_to(CHECKOUT)}{gained}"
    if target.exists():
        return gained
    target.parent.mkdir(parents=True, exist_ok=True)
    target.touch()  # pages link to each other
    if source.suffix in _SHOWN_AS_IT_IS:
        shutil.copy(source, target)
    elif source.parent == _MAN:
        target.write_text(_manual_page(source))
    elif source.is_file() and gained:
        target.write_text(f"# {source.name}\n\n````text\n{source.read_text()}\n````\n")
    else:
        text = _listing(source) if source.is_dir() else _indented(source.read_text())
        target.write_text(re.sub(r"(?<=\]\()[\w./-]+(?=[#)])", link, text))
    return gained


def _listing(folder: Path) -> str:
    links = (f"- [{each.name}]({folder.name}/{each.name})\n" for each in sorted(folder.iterdir()))
    return f"# {folder.relative_to(CHECKOUT)}\n\n{''.join(links)}"


def _indented(text: str) -> str:
    """Indent each level of a list by four blanks. The forges take two or three, but MkDocs does not."""
    lines, fenced, more = [], False, 0
    for line in text.splitlines():
        if not fenced:
            blanks = len(line) - len(line.lstrip())
            more = blanks // 2 * 4 - blanks
        fenced ^= line.lstrip().startswith("```")
        lines.append(" " * more + line)
    return "\n".join(lines)


def _manual_page(source: Path) -> str:
    """Render roff as HTML, but its headings as Markdown, which puts them into the menu and the index."""
    mandoc = shutil.which("mandoc") or unpacked("mandoc") / "usr/bin/mandoc"
    text = subprocess.check_output([mandoc, "-Thtml", "-Ofragment", source], text=True)
    text = text[text.index("<section") : text.rindex("</section>")]
    text = re.sub(r'</?section[^>]*>|</?a\b[^>]*>| id="[^"]*"', "", text)
    text = re.sub(r"(?s)<h(\d).*?>(.*?)</h\1>", lambda x: f"\n\n#{'#' * int(x[1])} {' '.join(x[2].split())}\n\n", text)
    text = re.sub(r"<i>docs/([\w-]+)\.md</i>", r'<a href="../\1.html">\g<0></a>', text)
    for page in _MAN.iterdir():
        name = f"<b>{page.stem}</b>({page.suffix[1:]})"
        text = text.replace(name, f'<a href="{page.name}.html">{name}</a>')
    return f"# {source.stem}({source.suffix[1:]})\n{text}"
