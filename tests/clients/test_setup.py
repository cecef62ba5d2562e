"""A run cannot pass without an oracle or a test: tests/oracles.sh, the skips of pytest, and the summary of ./test."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from conftest import ORACLES, TOP, WAIT_SECONDS

WITH_MICROMAMBA = ["actionlint", "container-runtime", "helm-4.2.0", "kube-apiserver-1.34.3", "kubelet-1.34.3"]
FETCHED = [
    *WITH_MICROMAMBA,
    "cyclonedx-11.14.0",
    "etcd-3.4",
    "etcd-3.5.1",
    "etcd-3.7.5",
    "etcd-client-0.21.1",
    "etcdctl-3.4",
    "kubectl-1.37",
    "mechi-9e4e45b3",
    "postgresql",
    "prometheus",
    "promtool",
    "protoc",
    "proxies",
    "python",
    "tool-nextest-0.9.132",
]
CARGO = """case $1 in
    --version) echo cargo 9.0.0 ;;
    build) printf '{"manifest_path":"%s/Cargo.toml","profile":{"test":true},"features":[],"executable":"%s"}\\n' \\
        "$PWD" "$PWD/bin/program-0" ;;
    nextest) seq -f 'test_%g: no cgroup' "$SKIPS" >>"${MECHI_SKIPS:?}" ;;
esac"""
PROGRAM = 'echo "test result: ok. $PASSED passed; 0 failed; finished in 1s"; eval "${THEN:-}"'


def run(folder: Path, line: list[str | Path], fakes: dict[str, str], **variables: str) -> tuple[int, str]:
    """Runs a command with the given scripts in place of programs, and returns its exit code and output."""
    (folder / "bin").mkdir(exist_ok=True)
    for program, script in fakes.items():
        (folder / "bin" / program).write_text(f"#!/bin/sh\n{script}\n")
        (folder / "bin" / program).chmod(0o755)
    own = {name: value for name, value in os.environ.items() if name not in ("MECHI_SKIPS", "MECHI_STRICT")}
    own |= {"PATH": f"{folder}/bin:{own['PATH']}", **variables}
    ran = subprocess.run(line, cwd=folder, env=own, capture_output=True, text=True, timeout=WAIT_SECONDS)
    return ran.returncode, ran.stdout + ran.stderr


@pytest.mark.parametrize("oracle", FETCHED)
def test_an_oracle_that_cannot_be_fetched_fails_the_set_up(tmp_path: Path, oracle: str) -> None:
    if not (ORACLES / oracle).exists():
        pytest.skip("needs micromamba" if oracle in WITH_MICROMAMBA else "needs the repository's history")
    oracles = tmp_path / "oracles"
    oracles.mkdir()
    for other in {*FETCHED} - {oracle}:
        (oracles / other).symlink_to(ORACLES / other)
    offline = dict.fromkeys(["apt-get", "apt-cache", "cargo", "go", "python3"], "exit 1")
    if (ORACLES / "kube-apiserver-1.34.3").exists():
        offline["micromamba"] = "exit 1"
    code, output = run(tmp_path, [TOP / "tests/oracles.sh"], offline, MECHI_ORACLES=str(oracles))
    assert code != 0 and f"{oracle} could not be fetched" in output, output
    assert not (oracles / oracle).exists()


def test_a_skip_of_pytest_is_recorded_or_fails(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("conftest.py"), tmp_path)
    (tmp_path / "test_a.py").write_text("import pytest\ndef test_one(): pytest.skip('no tool')\ndef test_two(): pass")
    (tmp_path / "test_b.py").write_text("import pytest\npytest.skip('no module', allow_module_level=True)")
    line = [sys.executable, "-m", "pytest", "-p", "no:hypothesispytest", "--continue-on-collection-errors"]
    code, output = run(tmp_path, line, {})
    assert code != 0 and "1 failed, 1 passed, 1 error" in output, output
    assert run(tmp_path, line, {}, MECHI_SKIPS="skips")[0] == 0
    assert (tmp_path / "skips").read_text() == "test_b.py: no module\ntest_a.py::test_one: no tool\n"


def run_with_fakes(folder: Path, words: str, **variables: str) -> tuple[int, str]:
    """Runs a copy of ./test whose Cargo builds one test program, and which fetches nothing."""
    (folder / "tests").mkdir(exist_ok=True)
    for name in ["test", "tests/env.sh"]:
        shutil.copy(TOP / name, folder / name)
    for name in ["prerequisites.sh", "oracles.sh", "compatibility.py"]:
        (folder / "tests" / name).write_text("#!/bin/sh\n")
        (folder / "tests" / name).chmod(0o755)

    fakes = {"cargo": CARGO, "program-0": PROGRAM}
    return run(folder, [folder / "test", *words.split()], fakes, **variables)


@pytest.mark.parametrize("tier", ["", "--quick"])
def test_a_run_fails_without_a_test_with_a_crash_and_with_a_skip(tmp_path: Path, tier: str) -> None:
    code, output = run_with_fakes(tmp_path, tier, PASSED="2")
    assert code == 0 and "\n2 passed, 0 failed\n" in output, output

    for variables, text in [
        ({"PASSED": "0"}, "no test ran"),
        ({"PASSED": "2", "THEN": "kill -9 $$"}, "\n2 passed, 1 failed\n"),
        ({"PASSED": "0", "THEN": "echo running 7 tests; kill -ABRT $$"}, "\n0 passed, 7 failed\n"),
        ({"PASSED": "2", "THEN": 'echo skip >>"${MECHI_SKIPS:?}"', "MECHI_SKIPS": "/dev/null"}, "program FAILED"),
    ]:
        code, output = run_with_fakes(tmp_path, tier, **variables)
        assert code == 1 and text in output, output


def test_the_full_tier_counts_skips_and_fails_with_too_many(tmp_path: Path) -> None:
    code, output = run_with_fakes(tmp_path, "--full", SKIPS="1")
    assert code == 0 and "SKIPPED test_1: no cgroup\n  skipped: 1 " in output, output

    for variables, text in [
        ({"SKIPS": "1", "MECHI_STRICT": "1", "MECHI_SKIPS": "/dev/null"}, "tests          FAILED"),
        ({"SKIPS": "41"}, "skipped: 41 (more than 40 fail the run)"),
    ]:
        code, output = run_with_fakes(tmp_path, "--full", **variables)
        assert code == 1 and text in output, output


WRONG_ARGUMENTS = [
    *["--scale 2", "--long --scale 0", "--long --scale", "--quick --long", "--list", "--rest"],
    *["--search", "--search 0", "--search 5m", "--quick --search 1", "--full --rest --search 1"],
]


@pytest.mark.parametrize("words", WRONG_ARGUMENTS)
def test_wrong_arguments_are_refused(tmp_path: Path, words: str) -> None:
    code, output = run_with_fakes(tmp_path, words)
    assert code == 2 and "./test --quick" in output, output


@pytest.mark.parametrize("seed", ["", "x", "-1", "5..5", "5..", "1" * 19])
def test_a_wrong_seed_is_refused(tmp_path: Path, seed: str) -> None:
    code, output = run_with_fakes(tmp_path, "", MECHI_TEST_SEED=seed)
    assert code == 2 and output.startswith("MECHI_TEST_SEED "), output
