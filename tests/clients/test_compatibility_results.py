"""tests/compatibility.py accepts a row "works" only if its test ran and passed."""

import runpy
import subprocess
from pathlib import Path

import pytest

from conftest import TOP

SCRIPT = TOP / "tests/compatibility.py"
problems = runpy.run_path(str(SCRIPT))["problems"]
RUST, PYTHON = "mechi-tests::it kv::reads", "kubernetes/test_a.py::test_b"
PAGE = f"""| `KV.Range` | works | [`{RUST}`](kv.rs) |
| `--name` | works | [`{PYTHON}`](test_a.py) |
| `--logger` | untested | a reason |
"""


def report(file: Path, group: str, cases: dict[str, str]) -> None:
    file.parent.mkdir(exist_ok=True)
    text = "".join(f'<testcase classname="{group}" name="{name}">{inner}</testcase>' for name, inner in cases.items())
    file.write_text(f"<testsuites><testsuite>{text}</testsuite></testsuites>")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    report(tmp_path / "rust.xml", "mechi-tests::it", {"kv::reads": "<system-out/>", "kv::other": "<failure/>"})
    report(tmp_path / "python/a.xml", "kubernetes.test_a", {"test_b[1]": "", "test_b[2]": ""})
    return tmp_path


def test_rows_with_passed_tests_have_no_problems(folder: Path) -> None:
    assert list(problems(PAGE, folder)) == []


@pytest.mark.parametrize(
    ("cases", "outcome"),
    [
        ({"kv::reads_more": ""}, "did not run"),
        ({"kv::reads": "<skipped/>"}, "was skipped"),
        ({"kv::reads": "<failure/>"}, "failed"),
        ({"kv::reads": "<error/>"}, "failed"),
        ({"kv::reads": "<flakyFailure/>"}, "failed"),
    ],
)
def test_a_row_whose_test_did_not_pass_is_named(folder: Path, cases: dict[str, str], outcome: str) -> None:
    report(folder / "rust.xml", "mechi-tests::it", cases)
    assert list(problems(PAGE, folder)) == [f"KV.Range: {RUST} {outcome}"]


def test_a_passed_case_does_not_hide_a_skipped_one(folder: Path) -> None:
    report(folder / "python/a.xml", "kubernetes.test_a", {"test_b[1]": "<skipped/>", "test_b[2]": ""})
    assert list(problems(PAGE, folder)) == [f"--name: {PYTHON} was skipped"]


def test_a_page_without_rows_fails(folder: Path) -> None:
    assert list(problems("# Compatibility\n", folder)) == ["the page has no row that works"]


def test_without_results_the_program_fails_for_each_row_of_the_real_page(tmp_path: Path) -> None:
    ran = subprocess.run([SCRIPT, tmp_path], capture_output=True, text=True)
    rows = (TOP / "docs/reference/compatibility.md").read_text().count("| works |")
    assert (ran.returncode, ran.stdout.count(" did not run\n")) == (1, rows) and rows > 0
