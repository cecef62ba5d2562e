"""Version and commit: where the programs show them, and where a build finds the commit."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import requests

from conftest import PROGRAMS, TOP, WAIT_SECONDS, running


def output(*line: str | Path, cwd: Path = TOP) -> str:
    return subprocess.check_output(line, cwd=cwd, text=True).strip()


def test_programs_log_and_metric_show_version_and_commit(tmp_path: Path) -> None:
    [(version, commit)] = re.findall(r"Git SHA: mechi-([\d.]+)\+(\S+)", output(PROGRAMS / "mechi", "--version"))
    assert f"\n## {version}\n" in (TOP / "CHANGELOG.md").read_text()
    assert output(PROGRAMS / "mechictl", "--version").startswith(f"mechictl version: {version}+{commit}\n")
    assert output(PROGRAMS / "mechi-control", "--version") == f"mechi-control {version}+{commit}"
    with running(tmp_path, program=PROGRAMS / "mechi") as port:
        metrics = requests.get(f"http://127.0.0.1:{port}/metrics", timeout=WAIT_SECONDS).text
    assert f'mechi_build_info{{commit="{commit}",version="{version}"}} 1\n' in metrics
    assert f'"mechi-version":"{version}","git-sha":"{commit}"' in (tmp_path / f"{port}.log").read_text()


def test_a_build_takes_the_commit_from_variable_package_or_git_and_recompiles_only_the_program(tmp_path: Path) -> None:
    top, package = tmp_path / "top", tmp_path / "top/program"
    (package / "src").mkdir(parents=True)
    (package / "Cargo.toml").write_text(
        'package = {name = "p", version = "1.2.3", edition = "2024"}\n'
        f'dependencies.mechi-version.path = "{TOP}/common/version"\n'
        f'patch.crates-io.protobuf-build.path = "{TOP}/proto/raft-build"\n'
    )
    (package / "src/lib.rs").touch()
    (package / "src/main.rs").write_text('fn main() { println!("{}", mechi_version::version!()) }')

    def build(commit: str = "") -> tuple[str, list[str]]:
        """The version, and the kinds of the compiled crates."""
        variables = os.environ | {"MECHI_COMMIT": commit, "CARGO_TARGET_DIR": str(tmp_path / "target")}
        line = ["cargo", "build", "--offline", "--message-format=json"]
        messages = map(json.loads, subprocess.check_output(line, cwd=package, env=variables).splitlines())
        compiled = [message["target"]["kind"][0] for message in messages if message.get("fresh") is False]
        return output(tmp_path / "target/debug/p"), compiled

    def commit(repository: Path) -> str:
        output("git", "init", "--quiet", cwd=repository)
        identity = ["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgSign=false"]
        output("git", *identity, "commit", "--allow-empty", "--message=empty", cwd=repository)
        return "1.2.3+" + output("git", "rev-parse", "HEAD", cwd=repository)[:7]

    commit(tmp_path)
    assert build()[0] == "1.2.3+unknown", "the repository of another project"
    first = commit(top)
    assert build("given") == ("1.2.3+given", ["bin"])
    assert build() == (first, ["bin"])
    assert build() == (first, [])
    assert (commit(top), ["bin"]) == build()
    shutil.rmtree(top / ".git")
    (package / ".cargo_vcs_info.json").write_text(json.dumps({"git": {"sha1": "abcdef01" * 5}}, indent=2))
    assert build() == ("1.2.3+abcdef0", ["bin"])
