"""Prints a Rust module that uses a release: a doc link to each public name, and a function for each code snippet.

The argument is the release's source tree. rustdoc fails on a link whose name is gone. The patterns rely on rustfmt's
layout, which is safe because a release never changes.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

ITEM = r"^pub (?:const fn|async fn|fn|struct|enum|trait|type|const|static) (\w+)"
# Each pattern finds a type's name and body, and then the members in that body.
MEMBERS = [
    (r"^impl(?:<[^\n]*?>)? (\w+)(?:<[^ ]*>)? \{\n(.*?)^\}", r"^    pub (?:const fn|async fn|fn|const) (\w+)"),
    (r"^pub struct (\w+)[^\n]* \{\n(.*?)^\}", r"^    pub (\w+):"),
    (r"^pub enum (\w+)[^\n]* \{\n(.*?)^\}", r"^    ([A-Z]\w*)"),
    (r"^pub trait (\w+)[^\n]* \{\n(.*?)^\}", r"^    (?:async fn|fn|type|const) (\w+)"),
]
# The types that the controller's macro `object!` defines, and their fields.
OBJECT, OBJECT_FIELD = r"^    ([A-Z]\w+) \[[^\]]*\] \{\n(.*?)^    \}", r"^        (\w+):"
# The snippets of 0.2.0 get their client from the harness. They are only compiled here.
HARNESS = """mod mechi_harness { pub mod fixtures {
pub const CALL_MAX: std::time::Duration = std::time::Duration::MAX;
pub fn doc_test(_: impl AsyncFnOnce(mechi_client::Client) -> anyhow::Result<()>) {}
} }"""


def find(pattern: str, text: str) -> list[re.Match[str]]:
    return list(re.finditer(pattern, text, re.MULTILINE | re.DOTALL))


def source(file: Path) -> str:
    """The text without hidden items, which were never promised."""
    return re.sub(r"#\[doc\(hidden\)\].*\n.*\n", "", file.read_text())


def submodules(file: Path, visibility: str) -> Iterator[tuple[str, Path]]:
    folder = file.parent if file.stem in ("lib", "mod") else file.with_suffix("")
    for module in find(rf"^{visibility}mod (\w+);", source(file)):
        flat = folder / f"{module[1]}.rs"
        yield module[1], flat if flat.exists() else folder / module[1] / "mod.rs"


def with_private_submodules(file: Path) -> str:
    return source(file) + "".join(with_private_submodules(child) for _, child in submodules(file, ""))


def public_names(path: str, file: Path) -> Iterator[str]:
    text = source(file)
    items = {item[1] for item in find(ITEM, text)}
    for export in find(r"^pub use (.*?;)", text):
        items.update(re.findall(r"(\w+)\s*[,;}]", export[1]))
    yield from (f"{path}::{item}" for item in items)
    for block, member in MEMBERS:
        for found in find(block, with_private_submodules(file)):
            if found[1] in items:
                yield from (f"{path}::{found[1]}::{name[1]}" for name in find(member, found[2]))
    for found in find(OBJECT, text):
        yield from (f"{path}::{found[1]}::{name[1]}" for name in find(OBJECT_FIELD, found[2]))
    for name, child in submodules(file, "pub "):
        yield from public_names(f"{path}::{name}", child)


def reexported_modules(crate: Path) -> Iterator[tuple[str, Path]]:
    """From 0.3.0 on, the controller's modules lie in crates below its folder. Yields the name and file of each."""
    text = source(crate / "src/lib.rs")
    for export in find(r"^pub use mechi_(\w+) as (\w+);", text):
        if (crate / export[1]).is_dir():
            yield export[2], crate / export[1] / "src/lib.rs"
    for export in find(r"^pub use mechi_(\w+)::\{(.*?)\};", text):
        if (crate / export[1]).is_dir():
            files = dict(submodules(crate / export[1] / "src/lib.rs", "pub "))
            yield from ((name, files[name]) for name in re.findall(r"\w+", export[2]))


def snippets(crate: Path) -> Iterator[str]:
    for block in find(r"```rust\n(.*?)```", (crate / "README.md").read_text()):
        yield f"use mechi_{crate.name}::*;\n{block[1]}"
    for file in sorted(crate.glob("src/**/*.rs")):
        docs = "".join(line[1] for line in find(r"^ *//[/!] ?(?:# )?([^\n]*\n)", file.read_text()))
        yield from (block[2] for block in find(r"^```(\w*)\n(.*?)^```", docs) if block[1] in ("", "no_run"))


def main(release: Path) -> None:
    crates = [release / "client", release / "controller"]
    for crate in crates:
        names = set(public_names(f"mechi_{crate.name}", crate / "src/lib.rs"))
        for module, file in reexported_modules(crate):
            names.update(public_names(f"mechi_{crate.name}::{module}", file))
        for name in sorted(names):
            print(f"//! [`{name}`]")
    print(HARNESS)
    for number, code in enumerate(code for crate in crates for code in snippets(crate)):
        body = code.removesuffix("anyhow::Ok(())\n")
        print(f"async fn snippet_{number}() -> anyhow::Result<()> {{\n{body}Ok(())\n}}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
