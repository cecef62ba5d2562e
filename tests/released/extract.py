"""Prints a Rust module with a function for each piece of code in the docs of a release's libraries.

The argument is the release's source tree.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

# The snippets get their client from the harness. They are only compiled here.
HARNESS = """mod mechi_harness { pub mod fixtures {
pub const CALL_MAX: std::time::Duration = std::time::Duration::MAX;
pub fn doc_test(_: impl AsyncFnOnce(mechi_client::Client) -> anyhow::Result<()>) {}
} }"""


def find(pattern: str, text: str) -> list[re.Match[str]]:
    return list(re.finditer(pattern, text, re.MULTILINE | re.DOTALL))


def snippets(crate: Path) -> Iterator[str]:
    for block in find(r"```rust\n(.*?)```", (crate / "README.md").read_text()):
        yield f"use mechi_{crate.name}::*;\n{block[1]}"
    for file in sorted(crate.glob("src/**/*.rs")):
        docs = "".join(line[1] for line in find(r"^ *//[/!] ?(?:# )?([^\n]*\n)", file.read_text()))
        yield from (block[2] for block in find(r"^```(\w*)\n(.*?)^```", docs) if block[1] in ("", "no_run"))


def main(release: Path) -> None:
    crates = [release / "client", release / "controller"]
    print(HARNESS)
    for number, code in enumerate(code for crate in crates for code in snippets(crate)):
        body = code.removesuffix("anyhow::Ok(())\n")
        print(f"async fn snippet_{number}() -> anyhow::Result<()> {{\n{body}Ok(())\n}}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
