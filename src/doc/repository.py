"""An mdBook preprocessor that makes links to the rest of the repository work in the built book.

The pages use relative links, so that they also work as plain Markdown. Each file or directory
outside the book that they lead to, directly or not, becomes a page under `repository/`. Images are
embedded.
"""

import base64
import json
import mimetypes
import os
import re
import sys
from pathlib import Path
from typing import Any

BOOK = Path(__file__).resolve().parent
ROOT = BOOK.parents[1]
RELATIVE_LINK = re.compile(r"\]\(([^)#:\s]+)(?=[)#])")


def page_of(source: Path) -> Path:
    """The path in the book of the page that shows `source`."""
    if source.is_relative_to(BOOK):
        # mdBook shows the contents in its sidebar, and has no page for them.
        return Path("README.md") if source.name == "SUMMARY.md" else source.relative_to(BOOK)

    page = "repository" / source.relative_to(ROOT)
    return page if page.suffix == ".md" else page.with_name(f"{page.name}.md")


def markdown_of(source: Path) -> str:
    if source.suffix == ".md":
        return source.read_text()

    title = f"# `{source.relative_to(ROOT)}`\n\n"
    if source.is_dir():
        names = sorted(entry.name for entry in source.iterdir())
        return title + "".join(f"- [`{name}`]({source.name}/{name})\n" for name in names)
    return f"{title}````{source.suffix.removeprefix('.')}\n{source.read_text()}````\n"


def with_book_links(source: Path, text: str, outside: list[Path]) -> str:
    """Rewrites the links in the text of `source`, and adds their targets to `outside`."""

    def rewrite(link: re.Match[str]) -> str:
        target = (source.parent / link[1]).resolve(strict=True)
        media_type = mimetypes.guess_type(target)[0] or ""
        if media_type.startswith("image/"):
            return f"](data:{media_type};base64,{base64.b64encode(target.read_bytes()).decode()}"

        if not target.is_relative_to(BOOK) and target not in outside:
            outside.append(target)
        return f"]({os.path.relpath(page_of(target), page_of(source).parent)}"

    is_code = source.is_file() and source.suffix != ".md"
    return text if is_code else RELATIVE_LINK.sub(rewrite, text)


def chapter(name: str, number: list[int], **fields: Any) -> dict[str, Any]:
    defaults: dict[str, Any] = {"path": None, "content": "", "sub_items": [], "parent_names": []}
    return {"Chapter": {"name": name, "number": number, **defaults, **fields}}


def main() -> None:
    # mdBook first asks whether the renderer is supported.
    if sys.argv[1:2] == ["supports"]:
        return

    _context, book = json.load(sys.stdin)
    outside: list[Path] = []
    for page in (item["Chapter"] for item in book["items"] if "Chapter" in item):
        page["content"] = with_book_links(BOOK / page["path"], page["content"], outside)

    # The list grows during the loop, until it has everything that can be reached.
    texts = {source: with_book_links(source, markdown_of(source), outside) for source in outside}

    # The sidebar folds chapters by their numbers, although it does not show them.
    last = len(book["items"])
    files = [
        chapter(str(it.relative_to(ROOT)), [last, n], path=str(page_of(it)), content=texts[it])
        for n, it in enumerate(sorted(texts), 1)
    ]
    book["items"] += ["Separator", chapter("Files of the repository", [last], sub_items=files)]
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
