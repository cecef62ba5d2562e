"""The archive and the Debian package of `deploy/release`, unpacked into a folder. tests/packages.sh tests the image."""

import gzip
import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from conftest import PROGRAMS, TOP, running

VERSION = tomllib.loads((TOP / "Cargo.toml").read_text())["workspace"]["package"]["version"]


def serves_a_put(programs: Path, home: Path) -> None:
    with running(home, program=programs / "mechi") as port:
        line = [programs / "mechictl", f"--endpoints=127.0.0.1:{port}", "--command-timeout=120s", "put", "a", "1"]
        assert subprocess.check_output(line) == b"OK\n"
    subprocess.run([programs / "mechi-control", "--version"], check=True)


def test_archive_and_package_serve_and_have_the_manual(tmp_path: Path) -> None:
    # Launchers, since compressing the programs would take half a minute.
    for name in ["mechi", "mechictl", "mechi-control"]:
        (tmp_path / name).write_text(f'#!/bin/sh\nexec "{PROGRAMS.resolve() / name}" "$@"\n')
        (tmp_path / name).chmod(0o700)
    out = tmp_path / "with a space"
    subprocess.run([TOP / "deploy/release", "--programs=.", "--out", out, "archive", "deb"], cwd=tmp_path, check=True)
    assert subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=out).count(b": OK") == 2

    subprocess.run(["tar", "-xf", *out.glob("*.tar.gz")], cwd=out, check=True)
    [archive] = out.glob(f"mechi-{VERSION}-linux-*/")
    serves_a_put(archive, tmp_path)
    assert (archive / "docs/start/install.md").is_file()

    subprocess.run(["dpkg-deb", "--extract", *out.glob(f"mechi_{VERSION}_*.deb"), out], check=True)
    serves_a_put(out / "usr/bin", tmp_path)
    share = out / "usr/share"
    assert rb"\-\-data\-dir" in gzip.decompress((share / "man/man1/mechi.1.gz").read_bytes())
    subprocess.run(["bash", share / "bash-completion/completions/mechictl"], check=True)
    assert (share / "doc/mechi/docs/../deploy/monitoring/alerts.yml").samefile(share / "mechi/monitoring/alerts.yml")


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["rpm"], "unknown argument rpm"),
        (["--out"], "--out needs a value"),
        (["--target=riscv64gc-unknown-linux-gnu"], "unknown target riscv64gc"),
        (["--target=aarch64-apple-darwin", "deb"], "macOS has only the archive"),
        (["--programs=nowhere", "archive"], "nowhere has no program mechi"),
    ],
)
def test_a_wrong_argument_is_refused_before_a_build(arguments: list[str], error: str) -> None:
    ended = subprocess.run([TOP / "deploy/release", *arguments], capture_output=True, text=True)
    assert (ended.returncode, error in ended.stderr) == (2, True), ended.stderr


@pytest.mark.parametrize("file", ["deploy/compose/compose.yaml", "docs/start/containers.md", "docs/start/install.md"])
def test_files_that_name_an_artifact_have_this_version(file: str) -> None:
    assert set(re.findall(r"mechi[-_:](\d+\.\d+\.\d+)", (TOP / file).read_text())) == {VERSION}
