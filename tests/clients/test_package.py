"""The Debian package, unpacked into a folder."""

import gzip
import subprocess
from pathlib import Path

from conftest import PROGRAMS, TOP, running


def test_the_programs_and_pages_of_the_package_work(tmp_path: Path) -> None:
    package = subprocess.check_output([TOP / "deploy/debian/build", PROGRAMS, tmp_path]).strip()
    subprocess.run(["dpkg-deb", "--extract", package, tmp_path], check=True)
    usr = tmp_path / "usr"
    with running(tmp_path, program=usr / "bin/mechi") as port:
        line = [usr / "bin/mechictl", f"--endpoints=127.0.0.1:{port}", "put", "a", "1"]
        assert subprocess.check_output(line) == b"OK\n"
    assert rb"\-\-data\-dir" in gzip.decompress((usr / "share/man/man1/mechi.1.gz").read_bytes())
    subprocess.run(["bash", usr / "share/bash-completion/completions/mechictl"], check=True)
