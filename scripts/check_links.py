"""Check that relative links, images and anchors in Markdown files resolve. External URLs are not fetched.

Usage: python scripts/check_links.py [DIRECTORY]
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from functools import cache
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

from markdown_it import MarkdownIt

_HEADINGS = {f"h{level}" for level in range(1, 7)}
_BUILD_DIRECTORIES = {"build", "dist", "node_modules"}


class Page(HTMLParser):
    """Collects the link targets and anchors of a rendered Markdown page."""

    def __init__(self) -> None:
        super().__init__()
        self.links: list[str] = []
        self.anchors: set[str] = set()
        self._heading_text = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.links += [value for name, value in attrs if value and name in ("href", "src")]
        self.anchors |= {value for name, value in attrs if value and name in ("id", "name")}
        if tag in _HEADINGS:
            self._heading_text = ""

    def handle_data(self, data: str) -> None:
        self._heading_text += data

    def handle_endtag(self, tag: str) -> None:
        if tag not in _HEADINGS:
            return
        # GitHub lowercases a heading, drops punctuation, turns spaces into hyphens and numbers duplicates.
        anchor = slug = re.sub(r"[^\w\- ]", "", self._heading_text.lower()).replace(" ", "-")
        num_duplicates = 0
        while anchor in self.anchors:
            num_duplicates += 1
            anchor = f"{slug}-{num_duplicates}"
        self.anchors.add(anchor)


@cache
def parse_page(path: Path) -> Page:
    page = Page()
    page.feed(MarkdownIt("commonmark").enable("table").render(path.read_text(encoding="utf-8")))
    return page


def find_pages(root: Path) -> Iterator[Path]:
    """Yield the Markdown files under ``root``, except those in hidden or build directories."""
    for directory, subdirectories, files in os.walk(root):
        subdirectories[:] = [name for name in subdirectories if not name.startswith(".") and name not in _BUILD_DIRECTORIES]
        yield from (Path(directory, name) for name in files if name.endswith(".md"))


def check_link(root: Path, page: Path, link: str) -> str | None:
    """Return the reason why ``link`` on ``page`` is broken, or None if it resolves."""
    url = urlsplit(link)
    if url.scheme or url.netloc:
        return None
    base = root if url.path.startswith("/") else page.parent
    target = (base / unquote(url.path).lstrip("/")).resolve() if url.path else page
    if not target.is_relative_to(root):
        return "points outside the repository"
    if not target.exists():
        return "no such file"
    if url.fragment and target.suffix == ".md" and unquote(url.fragment) not in parse_page(target).anchors:
        return "no such heading"
    return None


def main() -> int:
    root = (Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).parents[1]).resolve()
    pages = sorted(find_pages(root))
    problems = [
        f"{page.relative_to(root)}: {link}: {reason}"
        for page in pages
        for link in parse_page(page).links
        if (reason := check_link(root, page, link))
    ]
    if not pages:
        problems.append(f"{root} contains no Markdown files")
    print("\n".join(problems) or f"All links in {len(pages)} Markdown files resolve.")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
