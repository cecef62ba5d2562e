"""`mechi-control test --explore` says "passed" only when it is so: exits, rare races, random names and refusals."""

import base64
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from plane import CONTROL, ENVIRONMENT, control
from test_explore import WRITER, cases, explore
from test_faults import CLIENTS, EXAMPLES, faults_in

from conftest import WAIT_SECONDS, Process, needs

# The beginning of an operator. It waits for the command's order, unless that exists already.
ON_ORDER = f"{CLIENTS}order = next(api.events(MAPS))[1]\n"
# The operator leaves a file when it is done, so that no run depends on the length of --settle.
DONE = 'Path(os.environ["MECHI_TEST_DIR"], "done").touch()\ntime.sleep(600)'
ORDER = f"""{CLIENTS}test("POST", MAPS, named("order"))
while not Path(os.environ["MECHI_TEST_DIR"], "done").exists(): time.sleep(0.05)
"""


def python(program: str) -> str:
    return shlex.join([sys.executable, "-c", program])


def search(folder: Path, operator: str, flags: str, command: str = ORDER) -> subprocess.CompletedProcess[str]:
    words = ["test", "--explore", "--nodes=0", "--jobs=4", "--settle=0s", *flags.split()]
    return control(
        folder, *words, f"--operator={python(ON_ORDER + operator + DONE)}", "--", *shlex.split(python(command))
    )


def assert_says(run: subprocess.CompletedProcess[str], code: int, *texts: str) -> None:
    assert (run.returncode, [text for text in texts if text not in run.stderr]) == (code, []), run.stderr


def test_a_panic_is_a_bug_and_a_clean_exit_is_suspicious_although_the_restart_repairs_both(tmp_path: Path) -> None:
    operator = """code = api("POST", SECRETS, named("a")).status_code
if code == 500: sys.exit("panic: nil map" + "\\n  a frame" * 20)
if code == 503: sys.exit(0)
"""
    run = search(tmp_path, operator, "--faults=refuse-500,refuse-503")
    assert_says(run, 1, "the operator exits with 1.\n    | panic: nil map", "verdict: failed")
    assert cases(tmp_path / "mechi-report/junit.xml") == {
        "without faults": "",
        "refuse-500 at step 1 of secrets/default/a": "failure: a bug",
        "refuse-503 at step 1 of secrets/default/a": "failure: an exit of the operator",
    }


def test_a_duplicate_that_no_rerun_repeats_is_suspicious(tmp_path: Path) -> None:
    operator = """while not api("POST", SECRETS, named("a")).ok:
    with suppress(FileExistsError):
        os.mkdir("raced")
        api("POST", SECRETS, named("twin"))
"""
    run = search(tmp_path, operator, "--faults=refuse-503 --patience=1s --runs=1")
    assert_says(run, 3, "a lasting difference, seen once", "left over: secrets/default/twin", "verdict: suspicious")
    assert 'type="suspicious"' in (tmp_path / "mechi-report/junit.xml").read_text()


def test_randomly_named_objects_get_faults_and_ignored_errors_of_writes_and_reads_are_found(tmp_path: Path) -> None:
    operator = """while not api("POST", SECRETS, named("dice-" + os.urandom(4).hex())).ok: pass
api("POST", SECRETS + "?dryRun=All", named("trial"))
if api("GET", MAPS + "/order").ok: api("POST", SECRETS, named("for-" + order["metadata"]["uid"]))
"""
    run = search(tmp_path, operator, "--faults=refuse-503,refuse-read-503 --patience=0s --runs=3")
    assert_says(run, 1, "missing: secrets/default/for-(uid:order)", "2 of 3 writes got a fault\n  1 got none (dry runs")
    assert "end with different objects" not in run.stderr
    assert sorted(map(faults_in, tmp_path.glob("mechi-report/*.jsonl"))) == [
        [("refuse-503", "secrets/default/for-{random}", 1)],
        [("refuse-read-503", "configmaps/default/order", 1)],
    ]


def test_a_copied_resource_version_is_no_difference(tmp_path: Path) -> None:
    operator = """
while not (put := api("PUT", MAPS + "/order", api("GET", MAPS + "/order").json() | {"data": {"a": "1"}})).ok: pass
api("POST", MAPS, named("copy", data={"from-version": put.json()["metadata"]["resourceVersion"]}))
"""
    assert_says(search(tmp_path, operator, "--faults=conflict --patience=0s --no-pairs"), 0, "verdict: passed")


def test_a_search_in_which_no_write_got_a_fault_is_incomplete(tmp_path: Path) -> None:
    run = search(tmp_path, 'api("POST", SECRETS, named("a"))\n', "--faults=delay,conflict")
    assert_says(run, 4, "too little was tested", "0 of 1 writes got a fault\n  1 got none (no kind in --faults fits)")


@pytest.mark.parametrize(
    ("flag", "code", "text"),
    [
        ("--runs=6", 0, "tried 3 of 3 faults and 3 of 3 pairs"),
        ("--no-pairs", 0, "verdict: passed"),
        ("--runs=5", 4, "but 1 pairs were not (--runs was reached); raise that limit, or pass --no-pairs"),
        ("--time=0s", 4, "3 faults were not tried (--time was over)"),
    ],
)
def test_a_search_passes_only_if_it_has_tried_everything(tmp_path: Path, flag: str, code: int, text: str) -> None:
    assert_says(explore(tmp_path, WRITER, flag), code, text)
    assert ("the whole search" in cases(tmp_path / "mechi-report/junit.xml")) == (code == 4)


@pytest.mark.parametrize(("skipped", "code", "text"), [(2, 0, "passed"), (3, 4, "1 faults or pairs were not injected")])
def test_a_fault_whose_step_does_not_occur_gets_three_tries(tmp_path: Path, skipped: int, code: int, text: str) -> None:
    # After the four runs without faults, some runs skip the write of b.
    program = f"""{CLIENTS}with open("runs", "a") as runs: runs.write("x")
with suppress(ConnectionError):
    if not 4 < os.path.getsize("runs") <= 4 + {skipped}: api("POST", MAPS, named("b"))
"""
    assert_says(explore(tmp_path, program, "--no-pairs"), code, text)


@pytest.mark.parametrize("flags", ["--explore --junit=out.xml", "--seeds=9 --junit=out.xml", "--replay=faults"])
def test_a_stopped_search_is_incomplete(tmp_path: Path, flags: str) -> None:
    (tmp_path / "faults").write_text('{"fault": "stall", "object": "configmaps/default/a", "nth": 1}')
    line = [CONTROL, "test", *flags.split(), "--", "sh", "-c", "touch runs; exec sleep 600"]
    options = {"stdin": subprocess.DEVNULL, "stderr": subprocess.PIPE, "text": True}
    with Process(line, ending=signal.SIGINT, cwd=tmp_path, env=ENVIRONMENT, **options) as child:
        child.until("the command runs", (tmp_path / "runs").exists)
        child.send_signal(signal.SIGINT)
        _, errors = child.communicate(timeout=WAIT_SECONDS)
    assert child.returncode == 4 and "the search was stopped" in errors and "verdict: incomplete" in errors, errors
    assert "--junit" not in flags or 'type="incomplete"' in (tmp_path / "out.xml").read_text()


@pytest.mark.parametrize("flags", ["", "--seed=1", "--seeds=2", "--replay=faults"])
def test_the_timeout_ends_a_run_whose_output_is_shown(tmp_path: Path, flags: str) -> None:
    (tmp_path / "faults").write_text('{"fault": "stall", "object": "configmaps/default/a", "nth": 1}')
    run = control(tmp_path, "test", *flags.split(), "--timeout=1s", "--", "sleep", "600")
    assert run.returncode not in (0, 3, 4) and "has not ended within 1 s" in run.stderr, run.stderr


def test_the_hash_of_another_password_is_found_without_an_assertion(tmp_path: Path) -> None:
    command = f"""{CLIENTS}test("POST", MAPS, named("order"))
while not (password := stored_password(test)) or "data" not in test("GET", MAPS + "/order").json(): time.sleep(0.05)
with open("passwords", "a") as passwords: print(password, file=passwords)
"""
    operator = shlex.join([sys.executable, str(EXAMPLES / "operators.py"), "mismatched-hash", "--operator"])
    flags = ["test", "--explore", "--faults=crash-after", "--no-pairs", "--nodes=0", "--settle=0s", "--patience=0s"]
    run = control(tmp_path, *flags, f"--operator={operator}", "--", sys.executable, "-c", command)
    line = "mismatched: configmaps/default/order data.hash is not a hash of secrets/default/for-order data.password"
    assert_says(run, 1, "finding 1: a bug", line)

    written = run.stderr + "".join(path.read_text() for path in tmp_path.glob("mechi-report/*"))
    for password in (tmp_path / "passwords").read_text().split():
        assert password not in written and base64.b64encode(password.encode()).decode() not in written

    fixed = control(tmp_path, *flags, f"--operator={operator} --fixed", "--", sys.executable, "-c", command)
    assert_says(fixed, 0, "tried 2 of 2 faults", "verdict: passed")


def test_a_heartbeat_is_not_taken_for_a_retry(tmp_path: Path) -> None:
    operator = """def beat():
    while True:
        time.sleep(0.5)
        api("PATCH", MAPS + "/order", {"data": {"at": str(time.time())}})
if not api("POST", SECRETS, named("a")).ok: start(beat)
"""
    command = ORDER + 'sys.exit(not test("GET", SECRETS + "/a").ok)'
    assert_says(search(tmp_path, operator, "--faults=refuse-503 --patience=2s", command), 1, "finding 1: a bug")


def test_the_search_goes_on_and_shows_its_progress_while_runs_wait_for_their_patience(tmp_path: Path) -> None:
    # No run recovers before the search has reported more waiting runs than it has jobs.
    operator = """for name in "abc":
    while not api("POST", SECRETS, named(name)).ok:
        Path(os.environ["MECHI_TEST_DIR"], "done").touch()
        while "waiting for --patience: 3" not in Path("progress").read_text(): time.sleep(0.1)
"""
    flags = "--explore --nodes=0 --jobs=2 --settle=0s --patience=5m --faults=refuse-503 --no-pairs"
    operator = shlex.quote(python(ON_ORDER + operator + DONE))
    line = f"mechi-control test {flags} --operator={operator} -- {python(ORDER)} 2>progress"
    run = subprocess.run(line, shell=True, cwd=tmp_path, env=ENVIRONMENT, stdin=subprocess.DEVNULL)
    progress = (tmp_path / "progress").read_text()
    assert run.returncode == 0 and "0 of 3 faults; running: 0;" in progress and "verdict: passed" in progress, progress


@needs("unshare", source="Debian: util-linux")
def test_an_operator_with_only_the_in_cluster_configuration_gets_faults(tmp_path: Path) -> None:
    if subprocess.run(["unshare", "--map-root-user", "--mount", "true"]).returncode != 0:
        pytest.skip("needs user namespaces")
    (tmp_path / "faults").write_text('{"fault": "refuse-503", "object": "secrets/default/a", "nth": 1}')
    operator = """unset KUBECONFIG; export HOME=$MECHI_TEST_DIR
        until kubectl create secret generic a; do sleep 0.1; done; exec kubectl get secrets --watch"""
    flags = ["--replay=faults", "--in-cluster", "--no-compare", "--settle=0s", f"--operator={operator}"]
    had_secrets = Path("/var/run/secrets").exists()
    run = control(tmp_path, "test", *flags, "--", "kubectl", "wait", "--for=create", "secret/a", "--timeout=2m")
    assert_says(run, 0, "an injected fault", "faults: 1;")
    assert Path("/var/run/secrets").exists() == had_secrets
