#!/usr/bin/env python3
"""Lists what others wrote in the three programs, with the licences and notices that must go with every copy.

    deploy/notices.py TRIPLE SOURCE FOLDER    SOURCE names the artifact that has glibc's source

Writes programs.txt and image.txt into FOLDER, and the same components for deploy/sbom.py as programs.json and
image.json. deploy/licences has the texts that packages lack.
"""

import html
import json
import platform
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

TOP = Path(__file__).resolve().parent.parent
MISSING = TOP / "deploy/licences"
APACHE = {"Apache-2.0": (TOP / "LICENSE").read_text("utf-8")}
LICENCE_FILE = re.compile(r"(^|/)(licen[cs]e|copying|copyright|notice)", re.IGNORECASE)
ROOTS = "/usr/share/ca-certificates/mozilla"

HEAD = """\
Mechi contains the works below, all unchanged. It also has the definitions of the APIs of etcd (by The etcd Authors)
and of Kubernetes (by The Kubernetes Authors), both under the Apache License 2.0.
"""
GLIBC = """\
The static programs contain the GNU C Library, Copyright (C) Free Software Foundation, Inc. and others. The GNU Lesser
General Public License covers the library and its use. You may modify the programs, link them with another version of
the library, and reverse engineer them to debug such changes.

{source} has all that this needs: the source of the library, of Mechi and of its crates.
It is offered at the same place as the programs. If you pass the programs on, pass that file on, too.
"""
MOZILLA = """\
/etc/ssl/certs/ca-certificates.crt has the certificates of Mozilla's root store. That file is their source form, under
the Mozilla Public License 2.0. It is made from certdata.txt of NSS, which Debian's source package ca-certificates has.
"""


@dataclass
class Component:
    name: str
    version: str
    licence: str
    purl: str
    # By their titles.
    texts: dict[str, str]
    author: str = ""
    sha256: str = ""
    needs: set[str] = field(default_factory=set)

    def cyclonedx(self) -> dict[str, object]:
        fields = {"author": self.author, "hashes": self.sha256 and [{"alg": "SHA-256", "content": self.sha256}]}
        fields |= {"type": "library", "bom-ref": self.purl, "name": self.name, "version": self.version}
        fields |= {"purl": self.purl, "licenses": [{"expression": self.licence}]}
        return {key: value for key, value in fields.items() if value}


def output(*line: str) -> str:
    return subprocess.check_output(line, cwd=TOP, encoding="utf-8").strip()


def read(file: Path) -> str:
    return file.read_text("utf-8", "replace")


def crate_texts(name: str, licence: str, folder: Path) -> dict[str, str]:
    # Subfolders have the licences of bundled C code and data.
    names = sorted(str(file.relative_to(folder)) for file in folder.rglob("*") if file.is_file())
    if found := {name: read(folder / name) for name in names if LICENCE_FILE.search(name) and name[-3:] != ".rs"}:
        return found
    if (MISSING / f"{name}.txt").exists():
        return {"LICENSE": read(MISSING / f"{name}.txt")}
    # Unlike the others, this text names no holder.
    if "Apache-2.0" in licence.split(" OR ") and "AND" not in licence:
        return APACHE
    sys.exit(f"deploy/notices.py: {name} has no licence file; copy its repository's to deploy/licences/{name}.txt")


def crates(target: str) -> list[Component]:
    """Those that are linked. `cargo metadata` alone would add the features that only tests use."""
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={target}"))
    packages = {(package["name"], package["version"]): package for package in metadata["packages"]}
    locked = re.findall(r'name = "(.*)"\nversion = "(.*)"\nsource = .*\nchecksum = "(.*)"', read(TOP / "Cargo.lock"))
    sums = {(name, version): checksum for name, version, checksum in locked}
    options = "--edges=normal,no-proc-macro --prefix=depth --color=never -p mechi-server -p mechi-client"
    tree = output("cargo", "tree", "--locked", f"--target={target}", *options.split(), "-p", "mechi-control")
    found: dict[str, Component] = {}
    path: list[str] = []
    for depth, name, version in re.findall(r"^(\d+)(\S+) v(\S+)", tree, re.MULTILINE):
        package, purl = packages[name, version], f"pkg:cargo/{name}@{quote(version)}"
        path[int(depth) :] = [purl]
        if package["id"] in metadata["workspace_members"]:
            continue
        if purl not in found:
            licence = re.sub(" */ *", " OR ", package["license"])
            texts = crate_texts(name, licence, Path(package["manifest_path"]).parent)
            author = ", ".join(package["authors"]) or package["repository"] or ""
            found[purl] = Component(name, version, licence, purl, texts, author, sums[name, version])
        if path[-2] in found:
            found[path[-2]].needs.add(purl)
    return [found[purl] for purl in sorted(found)]


def standard_library() -> Component:
    # A distribution's compiler lacks this file.
    page = Path(output("rustc", "--print=sysroot"), "share/doc/rust/COPYRIGHT-library.html")
    texts = dict(APACHE)
    if page.exists():
        texts["COPYRIGHT"] = re.sub(r"\s*\n\s*\n", "\n\n", html.unescape(re.sub("<.*?>", "", read(page))))
    version, author = output("rustc", "--version").split()[1], "The Rust Project Developers"
    return Component("rust-std", version, "MIT OR Apache-2.0", f"pkg:generic/rust@{version}", texts, author)


def of_system(name: str, licence: str, texts: dict[str, str], file: str = "", compiler: str = "") -> Component:
    """The Debian package that has the file, which may be a library of the compiler. It has the further notices."""
    try:
        file = str(Path(output(compiler, f"-print-file-name={file}")).resolve()) if compiler else file
        package = output("dpkg-query", "--search", file).split(":")[0]
    except OSError, subprocess.CalledProcessError:
        print(f"deploy/notices.py: no Debian package has {file}, so the version of {name} is unknown", file=sys.stderr)
        return Component(name, "", licence, f"pkg:generic/{name}", texts)
    # A package for cross-compiling is made from another source package.
    form = "--showformat=${Built-Using}, ${source:Package} (= ${source:Version})\n"
    sources = re.findall(r"(\S+) \(= (\S+)\)", output("dpkg-query", "--show", form, package))
    source, version = next((pair for pair in sources if pair[0] == name), sources[-1])
    system = re.findall(r'^ID="?(\w+)', read(Path("/etc/os-release")), re.MULTILINE)[0]
    purl = f"pkg:deb/{system}/{source}@{quote(version)}?arch=source"
    texts = texts | {"copyright": read(Path("/usr/share/doc", package, "copyright"))}
    return Component(name, version, licence, purl, texts)


def notices(components: list[Component]) -> Iterator[str]:
    yield HEAD
    # Most texts are the same in many crates.
    places: dict[str, str] = {}
    for one in components:
        yield f"==== {one.name} {one.version}: {one.licence}" + (f"\nBy {one.author}" if one.author else "")
        for title, text in one.texts.items():
            place = f"{title} of {one.name} {one.version}"
            first = places.setdefault(" ".join(text.split()), place)
            yield f"\n---- {title}\n{text.rstrip()}" if first == place else f"{title}: the same as {first}"
        yield ""


def write(components: list[Component], stem: Path) -> None:
    stem.with_suffix(".txt").write_text("\n".join(notices(components)), "utf-8")
    graph = [{"ref": one.purl, "dependsOn": sorted(one.needs)} for one in components]
    listed = {"components": [one.cyclonedx() for one in components], "dependencies": graph}
    stem.with_suffix(".json").write_text(json.dumps(listed), "utf-8")


def main(target: str, source: str, folder: str) -> None:
    components = [standard_library(), *crates(target)]
    if "linux" in target:
        cpu = target.split("-")[0]
        compiler = "cc" if cpu == platform.machine() else f"{cpu}-linux-gnu-gcc"
        texts = {"NOTICE": GLIBC.format(source=source), "COPYING.LIB": read(MISSING / "glibc.txt")}
        components.insert(0, of_system("glibc", "LGPL-2.1-or-later", texts, "libc.a", compiler))
        if Path(ROOTS).is_dir():
            roots = of_system("ca-certificates", "MPL-2.0", {"NOTICE": MOZILLA}, ROOTS)
            write([roots, *components], Path(folder, "image"))
    write(components, Path(folder, "programs"))


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
