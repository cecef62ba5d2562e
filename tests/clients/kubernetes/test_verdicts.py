"""`mechi-control test --explore` says "passed" only when it is so: exits, rare races, random names and refusals."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from plane import ENVIRONMENT, control
from test_explore import cases
from test_faults import CLIENTS, faults_in

from conftest import needs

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
    assert_says(search(tmp_path, operator, "--faults=conflict --patience=0s --runs=1"), 0, "verdict: passed")


def test_a_search_in_which_no_write_got_a_fault_fails(tmp_path: Path) -> None:
    run = search(tmp_path, 'api("POST", SECRETS, named("a"))\n', "--faults=delay,conflict")
    assert_says(run, 1, "too little was tested", "0 of 1 writes got a fault\n  1 got none (no kind in --faults fits)")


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
    flags = "--explore --nodes=0 --jobs=2 --settle=0s --patience=5m --faults=refuse-503 --runs=3"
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
