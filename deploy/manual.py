#!/usr/bin/env python3
"""Copies the manual into FOLDER, with all pages and pictures of the checkout that its links reach.

    deploy/manual.py FOLDER [URL]

A link to another file that FOLDER lacks, such as source code, then leads below URL. Without one, its text remains.
"""

import os
import re
import shutil
import sys
from pathlib import Path
from urllib.parse import unquote

TOP = Path(__file__).resolve().parent.parent
COPIED = {".md", ".png", ".svg"}
# A code block or a code span, which both stay as they are; or a relative link.
MARKUP = re.compile(
    r"^ *(?P<fence>`{3,})[^`\n]*\n.*?^ *(?P=fence)|(?P<ticks>`+)[^\n]+?(?P=ticks)"
    r"|\[(?P<text>(?:`[^`\n]*`|[^][`])*)\]\((?!\w+:)(?P<path>[^\s)#]+)(?P<anchor>#[^\s)]*)?\)",
    re.MULTILINE | re.DOTALL,
)


def copy(name: str, folder: Path, url: str) -> None:
    def relink(found: re.Match[str]) -> str:
        if not found["path"]:
            return found[0]
        target = os.path.normpath(Path(name).parent / unquote(found["path"]))
        if not (folder / target).exists() and Path(target).suffix in COPIED:
            copy(target, folder, url)
        # Copied pages create folders of the source, too.
        if (folder / target).is_file() or target.startswith(("deploy/", "docs/")) and (folder / target).exists():
            return found[0]
        return f"[{found['text']}]({url}/{target}{found['anchor'] or ''})" if url else found["text"]

    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(TOP / name, folder / name)
    if name.endswith(".md"):
        (folder / name).write_text(MARKUP.sub(relink, (TOP / name).read_text("utf-8")), "utf-8")


def main(folder: Path, url: str) -> None:
    shutil.copytree(TOP / "docs", folder / "docs", ignore=shutil.ignore_patterns("*.md"))
    for name in ["README.md", "CHANGELOG.md", *(str(page.relative_to(TOP)) for page in TOP.glob("docs/**/*.md"))]:
        if not (folder / name).exists():
            copy(name, folder, url)


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    main(Path(sys.argv[1]), "".join(sys.argv[2:]))
