"""`mechi-control test --explore` finds each example's bug and the README's, and blames no correct controller."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from operators import BUGGY
from plane import ENVIRONMENT, control
from real import KUBERNETES, needs_kubernetes
from test_faults import CLIENTS, EXAMPLES

from conftest import TOP, scaled

NO_FINDING = "bugs: 0; other findings: 0"
# Each step may take ten times as long as the whole test does without faults.
WORKLOADS = f"""{CLIENTS}import subprocess
APPS, JOBS = "/apis/apps/v1/namespaces/default", "/apis/batch/v1/namespaces/default/jobs"
flags = ["--controllers=deployment,replicaset,job,statefulset", "--secure-port=0", "--leader-elect=false"]
line = [{str(KUBERNETES / "kube-controller-manager")!r}, "--kubeconfig", os.environ["KUBECONFIG"], *flags]
subprocess.Popen(line, stderr=subprocess.DEVNULL)
def status(path):
    found = test("GET", path).json()["status"]
    return found | dict(done="completionTime" in found)
def reaches(path, **wanted):
    end = time.monotonic() + 50
    while not wanted.items() <= status(path).items():
        if time.monotonic() > end: sys.exit(f"{{path}} has {{status(path)}}")
        time.sleep(0.2)
def pod(label, policy):
    spec = dict(restartPolicy=policy, containers=[dict(name="c", image="i")])
    return dict(metadata=dict(labels=dict(a=label)), spec=spec)
kinds = ["deployments", "statefulsets"]
for kind in kinds:
    spec = {{"replicas": 2, "selector": {{"matchLabels": {{"a": kind}}}}, "template": pod(kind, "Always")}}
    test("POST", f"{{APPS}}/{{kind}}", named("a", spec=spec)).raise_for_status()
test("POST", JOBS, named("j", spec=dict(completions=3, parallelism=2, template=pod("j", "Never")))).raise_for_status()
for generation in 1, 2:
    for kind in kinds:
        reaches(f"{{APPS}}/{{kind}}/a", observedGeneration=generation, replicas=2, updatedReplicas=2, readyReplicas=2)
        test("PATCH", f"{{APPS}}/{{kind}}/a", dict(spec=dict(template=dict(metadata=dict(annotations=dict(v="2"))))))
reaches(JOBS + "/j", done=True)
"""


@pytest.mark.parametrize("name", BUGGY)
def test_the_bug_of_an_example_is_found_without_an_assertion_and_its_fix_passes(tmp_path: Path, name: str) -> None:
    # --runs leaves most searches of a fixed operator incomplete.
    for flags, codes, text in [([], [1], "The final objects differ"), (["--fixed"], [0, 4], NO_FINDING)]:
        program = [sys.executable, str(EXAMPLES / "operators.py"), name]
        operator = f"--operator={shlex.join([*program, '--operator', *flags])}"
        search = ["test", "--explore", "--fail-fast", "--runs=40", "--nodes=0", operator]
        # These two bugs are races. A busy machine can provoke them without faults, which is only suspicious.
        for _ in range(5 if not flags and name in ["stale-cache", "lost-update"] else 1):
            run = control(tmp_path, *search, "--", *program, "--test", "--unchecked")
            if run.returncode == 1:
                break
        print(name, *flags, re.findall("tried .*", run.stderr))
        assert run.returncode in codes and text in run.stderr, run.stderr


def test_the_readmes_operator_gets_the_finding_that_it_shows(tmp_path: Path) -> None:
    commands, shown = re.search("```bash\n(.*?)```\n+```text\n(.*?)```", (TOP / "README.md").read_text(), re.S).groups()
    options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
    run = subprocess.run(["bash", "-c", commands], cwd=tmp_path, env=ENVIRONMENT, **options)
    missing = [part for line in shown.splitlines() for part in line.split("…") if part.strip() not in run.stderr]
    assert (run.returncode, missing) == (1, []), run.stderr


@needs_kubernetes
def test_kubernetes_own_controllers_raise_no_false_alarm(tmp_path: Path) -> None:
    runs = scaled(20, 20)
    flags = ["--explore", f"--runs={runs}", f"--time={runs}m"]
    flags += ["--controllers=*,-deployment,-replicaset,-job,-statefulset"]
    run = control(tmp_path, "test", *flags, "--", sys.executable, "-c", WORKLOADS)
    print(run.stderr)
    assert run.returncode == 4 and NO_FINDING in run.stderr and f"tried {runs} of" in run.stderr
