#!/usr/bin/env python3
"""Checks the Markdown files of the checkout, and the pages that other files name. Prints each problem.

- Relative links and their anchors resolve.
- docs/README.md links to every page in docs/.
- Every path of a page in docs/ that a file names exists, with its anchor.
- Prose has at most 120 columns. Tables, code blocks and lines with a lone link are exempt.
"""

import posixpath
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from urllib.parse import unquote

INDEX = "docs/README.md"
COLUMNS_MAX = 120
CODE_SPAN = re.compile(r"(`+).+?\1")
# The target of an inline link or image, of a link definition, or of an HTML attribute.
TARGET = re.compile(r'(?:\]\(|^ *\[[^]^]+\]: +|\b(?:src|href)=")([^\s)"]+)')
LONE_LINK = re.compile(r"[\s>*-]*(\d+\. )?\(?(!?\[[^]]*\]\(\S+\)|\[.*?\]: \S+|<?https?://\S+)[).,;:]*")
# A path from the top of the checkout. In a URL, a word and a slash come before it.
MENTION = re.compile(r"(?:(?<![\w/-])|(?<=\.\./)|(?<=\$top/))docs/[\w/-]+\.md(?:#[\w-]+)?")


def prose(text: str) -> Iterator[tuple[int, str]]:
    """The numbered lines outside of fenced code blocks."""
    fence = ""
    for number, line in enumerate(text.splitlines(), 1):
        marker = re.match(r" *(`{3,}(?!.*`)|~{3,})", line)
        if not fence and marker:
            fence = marker[1]
        elif not fence:
            yield number, line
        elif line.strip().startswith(fence):
            fence = ""


@cache
def anchors(text: str) -> set[str]:
    """The anchors that GitHub gives to the headings; a repeated one gets a number."""
    titles = (re.sub(r"\]\(.*?\)", "", line).lstrip("#") for _, line in prose(text) if re.match(r"#+ ", line))
    names = Counter(re.sub(r"[^\w -]", "", title.strip().lower()).replace(" ", "-") for title in titles)
    return {f"{name}-{n}" if n else name for name, count in names.items() for n in range(count)}


def broken(files: dict[str, str], target: str) -> bool:
    path, _, anchor = target.partition("#")
    if path not in files:
        return path != "." and not any(name.startswith(f"{path}/") for name in files)
    return bool(anchor) and path.endswith(".md") and anchor not in anchors(files[path])


def links(page: str, line: str) -> Iterator[str]:
    """The relative targets in a line, as paths from the top of the checkout."""
    for target in TARGET.findall(CODE_SPAN.sub("", line)):
        if not re.match(r"\w+:", target):
            path, sign, anchor = unquote(target).partition("#")
            yield (posixpath.normpath(posixpath.join(posixpath.dirname(page), path)) if path else page) + sign + anchor


def problems(files: dict[str, str]) -> Iterator[str]:
    """Checks the texts of all files, given by their paths."""
    indexed = {INDEX}
    for name, text in files.items():
        is_page = name.endswith(".md")
        for number, line in prose(text) if is_page else ():
            for target in links(name, line):
                if name == INDEX:
                    indexed.add(target.partition("#")[0])
                if broken(files, target):
                    yield f"{name}:{number}: the link to {target} is broken"
            if len(line) > COLUMNS_MAX and not line.lstrip().startswith("|") and not LONE_LINK.fullmatch(line):
                yield f"{name}:{number}: {len(line)} columns, more than {COLUMNS_MAX}"
        for number, line in enumerate(text.splitlines(), 1) if "docs/" in text else ():
            for target in MENTION.findall(TARGET.sub("", line) if is_page else line):
                if broken(files, target):
                    yield f"{name}:{number}: {target} does not exist"
    for name in files:
        if name.startswith("docs/") and name.endswith(".md") and name not in indexed:
            yield f"{name}: {INDEX} does not link to it"


def main() -> int:
    top = Path(__file__).resolve().parent.parent
    listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=top)
    names = [name for name in listed.decode().split("\0") if (top / name).is_file()]
    found = list(problems({name: (top / name).read_text("utf-8", "replace") for name in names}))
    print(*found, f"{len(found)} problems in {len(names)} files", sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
