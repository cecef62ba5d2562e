"""A run cannot pass without an oracle or a test: tests/oracles.sh, the skips of pytest, and the summary of ./test."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from conftest import ORACLES, TOP, WAIT_SECONDS

WITH_MICROMAMBA = ["container-runtime", "helm-4.2.0", "kube-apiserver-1.34.3", "kubelet-1.34.3"]
FETCHED = [
    *WITH_MICROMAMBA,
    "etcd-3.4",
    "etcd-3.5.1",
    "etcd-3.7.4",
    "etcd-client-0.21.1",
    "etcdctl-3.4",
    "kubectl-1.37",
    "mechi-891b699",
    "postgresql",
    "prometheus",
    "protoc",
    "proxies",
    "python",
]
CARGO = """case $1 in
    --version) echo cargo 9.0.0 ;;
    test) echo "test result: ok. $PASSED passed"; echo "a_test: no cgroup" >>"${MECHI_SKIPS:?}" ;;
esac"""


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
    offline = dict.fromkeys(["apt-get", "apt-cache", "cargo", "python3"], "exit 1") | {"go": "echo go9; [ $1 = env ]"}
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


def test_the_summary_names_skips_and_a_strict_or_empty_run_fails(tmp_path: Path) -> None:
    line, fakes = [TOP / "test", "--quick"], {"cargo": CARGO}
    code, output = run(tmp_path, line, fakes, PASSED="1")
    assert code == 0 and "SKIPPED a_test: no cgroup" in output, output
    for variables in [{"PASSED": "1", "MECHI_STRICT": "1", "MECHI_SKIPS": "/dev/null"}, {"PASSED": "0"}]:
        code, output = run(tmp_path, line, fakes, **variables)
        assert code != 0 and "quick tests    FAILED" in output, output


def test_long_campaigns_run_by_name_and_keep_their_results(tmp_path: Path) -> None:
    def long(*words: str, passed: str = "1", skips: str = "/dev/null") -> tuple[int, str]:
        fakes = {"cargo": CARGO.replace("test)", "*)").replace("${MECHI_SKIPS:?}", skips)}
        return run(tmp_path, [TOP / "test", "--long", *words], fakes, PASSED=passed, MECHI_LONG_OUT=f"{tmp_path}")

    assert long("no-such-campaign")[0] == 2
    assert long("mutants", "cluster-mut*")[0] == 0
    assert long("failpoints", passed="0")[0] == 1
    assert long("cluster-mutants", skips="$MECHI_SKIPS")[0] == 0
    results = {row.split()[0]: row.split()[2] for row in long("--list")[1].splitlines()}
    wanted = {"mutants": "passed", "cluster-mutants": "with-skips", "failpoints": "no-test-ran", "soak": "-"}
    assert wanted.items() <= results.items(), results

    with (tmp_path / "long.results").open("a") as file:
        file.writelines(f"{name} passed 1m 0000000 2026-01-01\n" for name, result in results.items() if result == "-")
    code, output = long("--missing")
    ran = [row for row in output.splitlines() if row.startswith("<==")]
    assert (code, ran) == (0, ["<== cluster-mutants: passed", "<== failpoints: passed"]), output


@pytest.mark.parametrize("name", ["fuzzing", "imports", "mutants", "cluster-mutants", "database", "takeovers"])
def test_a_long_campaign_builds_before_its_time_limit_starts(tmp_path: Path, name: str) -> None:
    fakes = {"cargo": CARGO.replace("esac", "*build) echo built ;; esac"), "timeout": "echo started"}
    code, output = run(tmp_path, [TOP / "test", "--long", name], fakes, MECHI_LONG_OUT=f"{tmp_path}")
    assert (code, (tmp_path / f"{name}.log").read_text()) == (0, "built\nstarted\n"), output
