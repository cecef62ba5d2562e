"""`mechi-control test --explore`: the search, the operator's crashes, the verdict, scripted `exec`, and envtest."""

import re
import shlex
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest
from plane import ENVIRONMENT, control
from test_faults import CLIENTS, EXAMPLES, faults_in

from conftest import WAIT_SECONDS

# It writes three ConfigMaps, and notes whose responses were lost.
WRITER = f"""{CLIENTS}lost = ""
for name in "abc":
    try: api("POST", MAPS, named(name))
    except ConnectionError: lost += name
"""
RESTARTS = ["--explore", "--faults=restart", "--nodes=0", "--jobs=2"]


def explore(folder: Path, program: str, *flags: str) -> subprocess.CompletedProcess[str]:
    return control(folder, "test", *RESTARTS, *flags, "--", sys.executable, "-c", program)


def cases(file: Path) -> dict[str, str]:
    """The outcome of each test case of a JUnit report."""
    found = ElementTree.parse(file).iter("testcase")
    return {case.attrib["name"]: " ".join(f"{it.tag}: {it.attrib['message']}" for it in case) for case in found}


def replayed(folder: Path, run: subprocess.CompletedProcess[str]) -> subprocess.CompletedProcess[str]:
    """Types the command of the first finding."""
    line = re.search(r"  Replay: (.*?)\nmechi-control: ", run.stderr, re.DOTALL)[1]
    options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": 5 * WAIT_SECONDS}
    return subprocess.run(line, shell=True, cwd=folder, env=ENVIRONMENT, **options)


def test_a_bug_is_told_with_its_rates_its_steps_and_a_replay_that_fails_and_is_written_as_junit(tmp_path: Path) -> None:
    run = explore(tmp_path, WRITER + r"sys.exit('lost <b> \x1b[2J' if 'b' in lost else 0)")
    for text in [
        "finding 1: a bug\n  - The 1st write of configmaps/default/b (create) was processed",
        "It fails again in 3 of 3 runs with this fault, and in 0 of 5 runs without.",
        "| lost <b>  [2J",
        "program  create configmaps/default/a: 201\n",
        "program  create configmaps/default/b: 201  <- restart",
        "tried 3 of 3 faults and 0 of 2 pairs",
    ]:
        assert run.returncode == 1 and text in run.stderr, run.stderr
    outcomes = {f"restart at step 1 of configmaps/default/{it}": "failure: a bug" * (it == "b") for it in "abc"}
    assert cases(tmp_path / "mechi-report/junit.xml") == outcomes | {"without faults": ""}
    again = replayed(tmp_path, run)
    assert again.returncode == 1 and "the replay failed with these faults" in again.stderr, again.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["mechi-report"]


def test_a_bug_that_needs_two_faults_is_found_by_a_pair_and_a_cut_search_names_what_it_left(tmp_path: Path) -> None:
    program = WRITER + "sys.exit(lost == 'ac')"
    run = explore(tmp_path, program, "--report=pairs")
    assert run.returncode == 1 and "tried 3 of 3 faults and 3 of 3 pairs" in run.stderr, run.stderr
    [file] = tmp_path.glob("pairs/*.jsonl")
    assert faults_in(file) == [("restart", f"configmaps/default/{name}", 1) for name in "ac"]
    cut = explore(tmp_path, program, "--runs=2", "--junit=cut.xml")
    assert cut.returncode == 4 and "not tried (--runs was reached): 1 restart, 3 pairs" in cut.stderr, cut.stderr
    assert "2 of 3 writes got a fault\n  1 got none (--runs was reached): configmaps/default/c" in cut.stderr
    assert cases(tmp_path / "cut.xml")["restart at step 1 of configmaps/default/c"].startswith("skipped: not tried")
    assert cases(tmp_path / "cut.xml")["the whole search"].startswith("failure: 1 faults were not tried (--runs")
    assert 'type="incomplete"' in (tmp_path / "cut.xml").read_text() and "verdict: incomplete" in cut.stderr


def test_a_crash_shows_a_missing_object_without_an_assertion_and_the_fixed_operator_passes(tmp_path: Path) -> None:
    program = (
        CLIENTS + 'test("POST", MAPS, named("order")); awaited(test, MAPS, "done", lambda it: "data" in it["order"])'
    )
    operator = shlex.join([sys.executable, str(EXAMPLES / "operators.py"), "unsafe-crash", "--operator"])
    flags = ["test", "--explore", "--faults=crash-after", "--nodes=0", "--settle=5s", "--patience=1s", "--no-pairs"]
    run = control(tmp_path, *flags, f"--operator={operator}", "--", sys.executable, "-c", program)
    for text in ["finding 1: a bug", "missing: secrets/default/for-order", "the operator is killed", "bugs: 1;"]:
        assert run.returncode == 1 and text in run.stderr, run.stderr
    fixed = control(tmp_path, *flags, f"--operator={operator} --fixed", "--", sys.executable, "-c", program)
    assert fixed.returncode == 0 and "tried 2 of 2 faults" in fixed.stderr, fixed.stderr


def test_an_object_that_slow_runs_without_faults_lack_is_still_missed_after_a_crash(tmp_path: Path) -> None:
    # Only the first run is quick. After a crash, the operator takes its first write for the whole work.
    operator = f"""{CLIENTS}next(api.events(MAPS))
if not api("GET", SECRETS + "/first").ok:
    api("POST", SECRETS, named("first"))
    time.sleep(9 * Path("is-busy").exists())
    api("POST", SECRETS, named("second"))
    Path("is-busy").touch()
time.sleep(600)
"""
    program = f"""{CLIENTS}test("POST", MAPS, named("order"))
while not test("GET", SECRETS + "/first").ok: time.sleep(0.1)
"""
    flags = ["--explore", "--faults=crash-after", "--nodes=0", "--jobs=4", "--settle=5s", "--patience=1s", "--runs=1"]
    flags += [f"--operator={shlex.join([sys.executable, '-c', operator])}"]
    run = control(tmp_path, "test", *flags, "--", sys.executable, "-c", program)
    for text in ["so runs now settle for", "finding 1: a bug", "missing: secrets/default/second"]:
        assert run.returncode == 1 and text in run.stderr, run.stderr


@pytest.mark.parametrize(("code", "text"), [(0, "recovers after a pause"), (1, "a test that gives up before the")])
def test_an_operator_that_retries_after_a_pause_is_not_blamed(tmp_path: Path, code: int, text: str) -> None:
    operator = f"""{CLIENTS}next(api.events(MAPS))
try: api("POST", SECRETS, named("first"))
except ConnectionError:
    test("POST", MAPS, named("lost")) if {code} else None
    while not Path(os.environ["MECHI_TEST_DIR"], "ended").exists(): time.sleep(0.1)
    time.sleep(8)
api("POST", SECRETS, named("second"))
time.sleep(600)
"""
    program = f"""{CLIENTS}test("POST", MAPS, named("order"))
def has(path): return test("GET", path).ok
while not has(SECRETS + "/first") or {code} and not has(SECRETS + "/second") and not has(MAPS + "/lost"):
    time.sleep(0.1)
Path(os.environ["MECHI_TEST_DIR"], "ended").touch()
os._exit(has(MAPS + "/lost"))
"""
    run = explore(tmp_path, program, "--runs=1", f"--operator={shlex.join([sys.executable, '-c', operator])}")
    # The second write gets no fault, so the search is at best incomplete.
    assert run.returncode == (code or 4) and text in run.stderr and "bugs: 0;" in run.stderr, run.stderr


def test_a_flaky_test_is_named_and_its_failure_under_a_fault_is_kept_but_not_blamed(tmp_path: Path) -> None:
    # The third and the sixth run fail.
    program = WRITER + "with open('runs', 'a') as runs: runs.write('x'); sys.exit(runs.tell() in (3, 6))"
    run = control(tmp_path, "test", *RESTARTS[:-1], "--jobs=1", "--runs=3", "--", sys.executable, "-c", program)
    for text in ["finding 1: a failure of a flaky test", "the test is flaky: it fails in 1 of 5 runs", "bugs: 0;"]:
        assert run.returncode == 1 and text in run.stderr, run.stderr
    assert len(list(tmp_path.glob("mechi-report/*.jsonl"))) == 1


def test_a_command_that_cannot_run_side_by_side_runs_one_at_a_time(tmp_path: Path) -> None:
    # The second run keeps its lock until two others have failed to get it.
    program = f"""{WRITER}
with open("runs", "a") as runs: runs.write("x")
try: os.mkdir("lock")
except FileExistsError: sys.exit("address in use")
while 1 < os.path.getsize("runs") < 4: time.sleep(0.05)
time.sleep(1)
os.rmdir("lock")
"""
    run = control(tmp_path, "test", *RESTARTS[:-1], "--jobs=3", "--runs=1", "--", sys.executable, "-c", program)
    assert run.returncode == 4 and "fails side by side (address in use)" in run.stderr, run.stderr


def test_seeds_run_side_by_side_and_the_lowest_one_that_fails_is_reported(tmp_path: Path) -> None:
    # Seed 21 passes, and both 22 and 23 fail.
    flags = ["test", "--seed=21", "--seeds=3", "--faults=restart", "--nodes=0", "--no-shrink", "--junit=seeds.xml"]
    command = ["--", sys.executable, "-c", WRITER + "sys.exit(7 * ('b' in lost))"]
    runs = [control(tmp_path, *flags, f"--jobs={jobs}", *command) for jobs in (1, 3)]
    seeds = [re.findall(r"seed \d+ failed", run.stderr) for run in runs]
    assert [run.returncode for run in runs] == [7, 7] and seeds == [["seed 22 failed"]] * 2, runs
    assert list(cases(tmp_path / "seeds.xml").values())[-1].startswith(f"failure: {seeds[0][0]}")


@pytest.mark.parametrize(
    ("flags", "code", "text"),
    [
        ("--explore -- true", 4, "nothing was tested: no fault fits"),
        ("--explore --faults stall,refuse-read-503 --no-pairs -- sh -c 'kubectl get ns; :'", 4, "too little"),
        ("--explore -- sh -c 'echo why; exit 7'", 7, "why\n"),
        ("--explore --operator 'exit 3' -- true", 1, "the operator has exited with 3 before any fault"),
        ("--explore --setup 'exit 4' -- true", 1, "--setup has exited with 4"),
        ("--explore -- sh -c 'exit 4'", 1, "verdict: failed"),
        ("--explore --envtest -- true", 1, "the suite has started no API server of Mechi"),
        ("--explore --envtest --nodes 1 -- true", 2, "cannot be used with"),
        ("--explore --envtest --controllers job -- true", 2, "cannot be used with"),
        ("--explore --faults crash-after -- true", 1, "needs --operator"),
        ("--explore --junit letter -- true", 1, "would overwrite letter"),
        ("--explore --ignore 'pods/*' -- true", 1, "--ignore needs"),
        ("--explore --settle 1s -- true", 1, "--settle needs a comparison"),
        ("--seeds 2 --patience 1s -- true", 1, "--patience needs a comparison"),
        ("--compare -- true", 1, "--compare needs faults"),
        ("--operator true --ignore 'pods/*' -- true", 1, "--ignore needs faults"),
        ("--explore --no-shrink -- true", 2, "cannot be used with '--no-shrink"),
        ("--explore --yes -- true", 2, "cannot be used with"),
        ("--seeds 2 --fail-fast -- true", 2, "'--fail-fast' cannot be used with"),
        ("--seeds 2 --no-pairs -- true", 2, "'--no-pairs' cannot be used with"),
        ("--replay letter --jobs 2 -- true", 2, "cannot be used with '--jobs"),
        ("--explore --seeds 2 -- true", 2, "cannot be used with"),
        ("--explore --faults-to faults -- true", 2, "cannot be used with '--faults-to"),
        ("--seeds 2 --time 1m -- true", 2, "'--time <DURATION>' cannot be used with"),
        ("--seeds 2 --runs 1 -- true", 2, "'--runs <COUNT>' cannot be used with"),
        ("--seed 2 --report out -- true", 2, "'--report <FOLDER>' cannot be used with"),
        ("--replay letter --time 1m -- true", 2, "cannot be used with '--time"),
        ("--replay letter --junit out.xml -- true", 2, "cannot be used with '--junit"),
        ("--replay letter --faults stall -- true", 2, "cannot be used with '--faults"),
    ],
)
def test_a_search_that_tests_nothing_fails_with_the_reason(tmp_path: Path, flags: str, code: int, text: str) -> None:
    (tmp_path / "letter").write_text("Dear operator")
    run = control(tmp_path, "test", *shlex.split(flags))
    assert (run.returncode, text in run.stderr) == (code, True), run.stderr


@pytest.mark.parametrize("websockets", ["true", "false"])
def test_a_script_answers_exec_with_its_outputs_and_exit_code(tmp_path: Path, websockets: str) -> None:
    script = 'echo "$POD_NAMESPACE/$POD_NAME/$CONTAINER_NAME $2"; echo "to stderr" >&2; exit "$1"'
    commands = f"""export KUBECTL_REMOTE_COMMAND_WEBSOCKETS={websockets}
        kubectl run p --image=i -o name && kubectl wait pod/p --for=condition=Ready --timeout=2m -o name &&
        echo input | kubectl exec -i p -- 0 '$(a) b' && kubectl exec p -- 9 c"""
    run = control(tmp_path, "test", f"--exec={script}", "--", "sh", "-c", commands)
    assert (run.returncode, run.stdout.splitlines()[2:]) == (9, ["default/p/p $(a) b", "default/p/p c"]), run.stderr
    assert run.stderr.count("to stderr") == 2


def test_an_envtest_suite_is_blamed_for_its_controllers_write_and_not_for_its_own(tmp_path: Path) -> None:
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj"
    sign = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    lines = f"""{make} /CN=ca -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign
        {make} /CN=a/O=system:masters {sign} -keyout apiserver.key -out apiserver.crt"""
    subprocess.run(lines, shell=True, cwd=tmp_path, check=True, capture_output=True)
    # Like envtest, it gives its servers their own sessions. It never stops them.
    suite = f"""import sys; sys.path[:0] = {[str(EXAMPLES), str(Path(__file__).parents[1])]!r}
from operators import *
from conftest import eventually, reserve_port, subprocess
store, peers, port = (reserve_port() for _ in range(3))
flags = f"--listen-client-urls=http://127.0.0.1:{{store}} --listen-peer-urls=http://127.0.0.1:{{peers}}"
flags += " --unsafe-no-fsync"
flags += f" --advertise-client-urls=http://127.0.0.1:{{store}} --data-dir={{os.environ['MECHI_TEST_DIR']}}/store"
quiet = dict(start_new_session=True, stderr=subprocess.DEVNULL)
subprocess.Popen([os.environ["TEST_ASSET_ETCD"], *flags.split()], **quiet)
def serves(url, **options):
    with suppress(requests.ConnectionError): return requests.get(url, **options).ok
eventually("the store serves", lambda: serves(f"http://127.0.0.1:{{store}}/health"))
flags = f"--cert-dir=. --client-ca-file=ca.crt --etcd-servers=http://127.0.0.1:{{store}} --secure-port={{port}}"
subprocess.Popen([os.environ["TEST_ASSET_KUBE_APISERVER"], *flags.split(), "--feature-gates=A=true"], **quiet)
url, tls = f"https://127.0.0.1:{{port}}{{MAPS}}", dict(verify="ca.crt", cert=("apiserver.crt", "apiserver.key"))
eventually("the API serves", lambda: serves(url, **tls))
requests.post(url, json=named("by-suite"), **tls).raise_for_status()
codes = []
start(lambda: codes.append(requests.post(url, json=named("by-controller"), **tls).status_code))
eventually("the controller is done", lambda: serves(url, **tls) and codes)
sys.exit(codes != [201])
"""
    run = control(tmp_path, "test", "--envtest", "--explore", "--faults=timeout", "--", sys.executable, "-c", suite)
    outcomes = cases(tmp_path / "mechi-report/junit.xml")
    assert outcomes["timeout at step 1 of configmaps/default/by-controller"] == "failure: a bug", run.stderr
    assert outcomes["timeout at step 1 of configmaps/default/by-suite"].startswith("skipped: the write was the suite's")
    assert [path.name for path in tmp_path.iterdir() if path.is_dir()] == ["mechi-report"]

    # The suite's own write is spared on purpose, and leaves no gap.
    tolerant = ["--no-pairs", "--", sys.executable, "-c", suite.replace("codes != [201]", "0")]
    run = control(tmp_path, "test", "--envtest", "--explore", "--faults=timeout", *tolerant)
    assert run.returncode == 0 and "of those, 1 were not injected" in run.stderr, run.stderr
