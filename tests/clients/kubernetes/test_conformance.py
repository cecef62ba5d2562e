"""Runs Kubernetes' conformance tests of sig-api-machinery and sig-apps, each against a control plane of its own."""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from plane import AT_ONCE, ENVIRONMENT, UNENFORCED, up

from conftest import ORACLES, TOP, WAIT_SECONDS

SUITE = ORACLES / "conformance-1.34.3/e2e.test"
LEFT_OUT = Path(__file__).with_name("conformance") / "left_out.txt"
MANUAL = TOP / "docs/kubernetes/control-plane.md"
# The tests mostly wait.
PARALLEL = 4
# The tests of Jobs whose containers never exit.
SLEEPING = re.compile("Job should (adopt matching|apply changes|delete a job)")


def all_names(home: Path) -> list[str]:
    flags = ["-ginkgo.dry-run", r"-ginkgo.focus=\[Conformance\]", "-ginkgo.json-report=report.json"]
    subprocess.run([SUITE, *flags], cwd=home, check=True, capture_output=True)
    [report] = json.loads((home / "report.json").read_text())
    chosen = (spec for spec in report["SpecReports"] if spec["State"] == "passed")
    names = (" ".join([*spec["ContainerHierarchyTexts"], spec["LeafNodeText"]]) for spec in chosen)
    return sorted(name for name in names if name.startswith(("[sig-api-machinery]", "[sig-apps]")))


def left_out(names: list[str]) -> dict[str, set[str]]:
    """The names of the tests that cannot pass, by cause."""
    causes: dict[str, set[str]] = {}
    for cause, lines in re.findall(r"^(\w.*)\n((?:  .*\n)+)", LEFT_OUT.read_text(), re.MULTILINE):
        for pattern in lines.splitlines():
            found = {name for name in names if re.search(pattern.strip(), name)}
            assert found, f"no test matches {pattern}"
            causes.setdefault(cause, set()).update(found)
    return causes


def failure(home: Path, name: str, seconds: int = 5 * WAIT_SECONDS) -> str:
    """The end of a test's output; empty if it passes."""
    home.mkdir()
    script = AT_ONCE + (",succeed=never" if SLEEPING.search(name) else "")
    with up(home, "--nodes=3", UNENFORCED, script=script) as plane:
        focus = re.sub(r"[][().*+?|^$\\{}]", r"\\\g<0>", name)
        flags = [f"-kubeconfig={plane.kubeconfig}", "-num-nodes=3", "-dump-logs-on-failure=false", "-ginkgo.no-color"]
        flags += [f"-ginkgo.focus={focus}$", f"-ginkgo.timeout={seconds}s", "-ginkgo.silence-skips"]
        ran = subprocess.run([SUITE, *flags], cwd=home, env=ENVIRONMENT | {"HOME": str(home)}, capture_output=True)
    output = ran.stdout.decode()
    return "" if ran.returncode == 0 and "1 Passed | 0 Failed" in output else f"{name}\n{output[-4_000:]}"


def test_the_conformance_tests_pass_but_for_those_that_the_manual_lists(tmp_path: Path) -> None:
    names = all_names(tmp_path)
    causes = left_out(names)
    chosen = [name for name in names if not any(name in left for left in causes.values())]
    assert len(chosen) + sum(map(len, causes.values())) == len(names), "a test has two causes"
    rows = [f"| {cause} | {len(left)} |" for cause, left in causes.items()]
    assert [line for line in [f"{len(chosen)} of {len(names)} pass", *rows] if line not in MANUAL.read_text()] == []
    with ThreadPoolExecutor(PARALLEL) as pool:
        failures = list(filter(None, pool.map(failure, (tmp_path / str(n) for n in range(len(chosen))), chosen)))
    assert not failures, "\n\n".join(failures)
