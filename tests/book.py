#!/usr/bin/env python3
"""Checks that every link in the built manual leads to a file and anchor within it.

Usage: tests/book.py DIRECTORY
"""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors = {""}
        self.links: list[str] = []
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src") and tag != "base":
                self.links.append(value)


def main() -> None:
    book = Path(sys.argv[1]).resolve()
    pages = {path: Page(path) for path in book.rglob("*.html")}
    if book / "index.html" not in pages:
        sys.exit(f"{book} has no book")

    dead = []
    for path, page in pages.items():
        for url in (url for url in map(urlsplit, page.links) if not url.scheme):
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            anchors = pages[target].anchors if target in pages else {""}
            if not (target.is_relative_to(book) and target.is_file() and url.fragment in anchors):
                dead.append(f"{path.relative_to(book)}: {url.geturl()}")

    if dead:
        sys.exit("dead links in the book:\n  " + "\n  ".join(dead))
    print(f"the links of {len(pages)} pages work")


if __name__ == "__main__":
    main()
