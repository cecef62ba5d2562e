"""The programs in examples/ print what docs/start/clients.md shows."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from conftest import TOP, running

GO = 'test -z "$(gofmt -l .)" && go vet . && go run . "$0"'


@pytest.mark.parametrize(("language", "line"), [("go", ["sh", "-c", GO]), ("python", [sys.executable, "main.py"])])
def test_the_example_prints_the_documented_output(tmp_path: Path, language: str, line: list[str]) -> None:
    folder = shutil.copytree(TOP / "examples" / language, tmp_path / language)
    for pinned in ["go.mod", "go.sum"]:
        shutil.copy(TOP / "tests/clients/go" / pinned, folder)
    with running(tmp_path) as port:
        output = subprocess.check_output([*line, f"127.0.0.1:{port}"], cwd=folder, text=True, timeout=600)
    assert f"```text\n{output}```" in (TOP / "docs/start/clients.md").read_text()
