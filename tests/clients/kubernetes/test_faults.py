"""`mechi-control test` with faults: the example operators, the observer, nodes, and the report of a failed seed."""

import json
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from operators import BUGGY, CORRECT
from plane import CONTROL, ENVIRONMENT, control

from conftest import CHOSEN_SEED, TOP, WAIT_SECONDS, Process, fixed, scaled

FIRST_SEED, SEED_COUNT = (1, scaled(2, 4)) if CHOSEN_SEED is None else (CHOSEN_SEED, 1)
SEEDS, REPLAYS = [f"--seed={FIRST_SEED}", f"--seeds={SEED_COUNT}"], fixed(0, 10)
EXAMPLES = TOP / "kubernetes/examples"
# The beginning of a tested program in Python.
CLIENTS = f"""import sys; sys.path.insert(0, {str(EXAMPLES)!r})
from operators import *
api, test = Api(os.environ["KUBECONFIG"], tries=1), Api(os.environ["MECHI_OBSERVER_KUBECONFIG"], tries=1)
"""
# It fails if the response for the ConfigMap c is lost. With this seed, other writes get faults, too.
SEED = "--seed=46"
WRITER = f"""{CLIENTS}print("a run")
test("POST", MAPS, {{"metadata": {{"name": "held", "finalizers": ["example.com/hold"]}}}})
test("DELETE", MAPS + "/held")
lost = []
for name in "abcdef":
    try: api("POST", MAPS, named(name))
    except ConnectionError: lost.append(name)
"""
FAILS_AT_C = ["--faults=restart", "--nodes=0", "--", sys.executable, "-c", WRITER + "sys.exit(7 * ('c' in lost))"]


def faults_in(file: Path) -> list[tuple[str, str, int]]:
    return [(one["fault"], one["object"], one["nth"]) for one in map(json.loads, file.read_text().splitlines())]


def replay(folder: Path, faults: list[tuple[str, str, int]], program: str) -> None:
    """Runs a program, which must pass and reach all faults."""
    lines = [json.dumps({"fault": fault, "object": name, "nth": nth}) for fault, name, nth in faults]
    (folder / "faults").write_text("\n".join(lines))
    run = control(folder, "test", "--replay=faults", "--", sys.executable, "-c", CLIENTS + program)
    assert run.returncode == 0 and f"faults: {len(faults)};" in run.stderr, run.stderr


def fault_counts(run: subprocess.CompletedProcess[str]) -> list[int]:
    return [int(count) for count in re.findall(r"faults: (\d+);", run.stderr)]


def hunt(folder: Path, name: str) -> None:
    command, file = ["--nodes=0", "--", sys.executable, EXAMPLES / "operators.py", name], folder / f"{name}.jsonl"
    # To save time, it skips the kinds that these programs survive, and the seeds without a fault at the decisive step.
    kinds = "--faults=delay,lose,close,compact,conflict,stall,restart"
    first = {"stale-cache": 22, "lost-update": 2, "duplicate-creation": 3, "stuck-finalizer": 6}.get(name, 1)
    # Two bugs are races, which a busy machine can provoke without any fault. The report then says so.
    for _ in range(5):
        found = control(folder, "test", f"--seed={first}", "--seeds=200", kinds, f"--faults-to={file}", *command)
        if not re.search("no seed is to blame|but in none of", found.stderr):
            break
    else:
        raise AssertionError(f"the bug of {name} is never traced to a fault: {found.stderr}")
    assert found.returncode == 1 and "failed: " in found.stderr and file.exists(), found.stderr
    assert 1 <= len(faults_in(file)) == found.stderr.count("\n  - ") <= 3, found.stderr
    if REPLAYS:
        runs = [control(folder, "test", f"--replay={file}", *command) for _ in range(REPLAYS)]
        # The first text is the operator's verdict. A crash has the same exit code.
        texts = ["failed: ", "the replay failed with these faults"]
        repeated = sum(run.returncode == 1 and all(text in run.stderr for text in texts) for run in runs)
        seed = re.findall(r"seed [0-9]+", found.stderr)[0]
        print(f"{name}: {seed}; {faults_in(file)}; found again in {repeated} of {REPLAYS} replays")
        assert repeated >= 0.9 * REPLAYS
    runs = [control(folder, "test", f"--replay={file}", *command, "--fixed")]
    # The fixed program makes other requests, and with some seeds none of them gets a fault.
    for start in range(first, first + 200, SEED_COUNT):
        runs.append(control(folder, "test", f"--seed={start}", f"--seeds={SEED_COUNT}", *command, "--fixed"))
        if has_faults := any(count for run in runs for count in fault_counts(run)):
            break
    # A replay or a seed is incomplete if the fixed program no longer reaches its faults.
    assert has_faults and all(run.returncode in (0, 4) for run in runs), runs


def test_the_bug_of_each_example_is_found_and_shrunk_to_three_faults_at_most_and_its_fix_passes(tmp_path: Path) -> None:
    # Only a crash shows the last two.
    with ThreadPoolExecutor(len(BUGGY)) as pool:
        list(pool.map(partial(hunt, tmp_path), BUGGY.keys() - {"unsafe-crash", "mismatched-hash"}))


def test_the_correct_examples_pass_every_seed(tmp_path: Path) -> None:
    command = partial(control, tmp_path, "test", *SEEDS, "--", sys.executable, EXAMPLES / "operators.py")
    with ThreadPoolExecutor(3) as pool:
        runs = list(pool.map(command, CORRECT))
    for name, run in zip(CORRECT, runs, strict=True):
        counts = fault_counts(run)
        print(f"{name}: {len(counts) - 1} seeds, {sum(counts)} faults")
        assert (run.returncode, len(counts), counts[0]) == (0, SEED_COUNT + 1, 0) and sum(counts) > 0, run.stderr


def test_a_restart_cuts_the_programs_write_and_watch_and_not_the_observers_watch(tmp_path: Path) -> None:
    program = """
# Go's clients would share a connection to one address.
assert api.server != test.server
own, observed = api.events(SECRETS), test.events(MAPS)
for cut, error in [(lambda: api("POST", MAPS, named("a")), ConnectionError), (own.__next__, requests.RequestException)]:
    with suppress(error):
        sys.exit(f"not cut: {cut()}")
test("POST", MAPS, named("b"))
assert [next(observed)[1]["metadata"]["name"] for _ in "ab"] == ["a", "b"]
"""
    replay(tmp_path, [("restart", "configmaps/default/a", 1)], program)


def test_a_dead_node_returns_and_a_lost_one_does_not(tmp_path: Path) -> None:
    program = """
NODES = "/api/v1/nodes"
def states(nodes):
    return [c["status"] for one in nodes.values() for c in one["status"]["conditions"] if c["type"] == "Ready"]
events, nodes = api.events(PODS), test.events(NODES)
test("POST", PODS, named("p", spec={"nodeName": "node-0", "containers": [{"name": "c", "image": "i"}]}))
next(node for _, node in nodes if states({"": node}) == ["Unknown"])
os.system("mechi-control advance 10s")
"""
    returns = """
awaited(test, NODES, "the node returns", lambda now: states(now) == ["True"] * 3)
awaited(test, PODS, "its pod runs", lambda now: is_ready(now["p"]))
"""
    stays = """
# A pod that starts on another node shows that the nodes have seen the new time.
test("POST", PODS, named("q", spec={"nodeName": "node-1", "containers": [{"name": "c", "image": "i"}]}))
awaited(test, PODS, "another pod runs", lambda now: is_ready(now["q"]))
assert states({"": test("GET", NODES + "/node-0").json()}) == ["Unknown"]
"""
    replay(tmp_path, [("dead-node", "pods/default/p", 1)], program + returns)
    replay(tmp_path, [("lost-node", "pods/default/p", 1)], program + stays)


def test_the_auditor_accepts_the_rewrite_of_every_kind_that_it_checks(tmp_path: Path) -> None:
    program = """
site = named("s", apiVersion="v1", kind="Site", spec={"replicas": 1, "image": "i"})
site["metadata"]["uid"] = ""
test("POST", DEPLOYMENTS, named("s", spec=deployment_of(site)["spec"])).raise_for_status()
awaited(test, DEPLOYMENTS, "it is available", lambda now: now["s"]["status"].get("availableReplicas"))
for path in [DEPLOYMENTS, PODS, "/api/v1/nodes", "/api/v1/namespaces"]:
    old = test("GET", path).json()["items"][0]
    path += "/" + old["metadata"]["name"]
    patch = {"metadata": {"resourceVersion": old["metadata"]["resourceVersion"], "labels": {"a": "b"}}}
    assert api("PATCH", path, patch).status_code == 409
"""
    names = ["deployments.apps/default/s", "nodes//node-0", "namespaces//default"]
    # The pod is made by hand, since the hash in the prefix of a Deployment's pod is not known here.
    pod = 'test("POST", PODS, named("a", spec={"containers": [{"name": "c", "image": "i"}]}))\n'
    pod += 'awaited(test, PODS, "it runs", lambda now: is_ready(now["a"]))'
    replay(tmp_path, [("conflict", name, 1) for name in [*names, "pods/default/a"]], pod + program)


def test_a_failed_seed_is_shrunk_and_told_with_what_is_failing_and_without_the_output_of_reruns(tmp_path: Path) -> None:
    run = control(tmp_path, "test", SEED, "--seeds=5", "--faults-to=shrunk", *FAILS_AT_C)
    assert (run.returncode, run.stdout) == (7, "a run\n" * 2), run.stderr
    assert faults_in(tmp_path / "shrunk") == [("restart", "configmaps/default/c", 1)]
    for text in [
        "exit code: 0; faults: 0;",
        "configmap/held",
        "fails with 1 of 4 faults",
        "  - The 1st write of configmaps/default/c (create) was processed",
        "failed; repeat it with --replay shrunk",
    ]:
        assert run.stderr.count(text) >= 1, run.stderr
    again = control(tmp_path, "test", "--replay=shrunk", *FAILS_AT_C[1:])
    assert again.returncode == 7 and "configmap/held" in again.stderr and "The 1st write" in again.stderr, again.stderr
    whole = control(tmp_path, "test", SEED, "--no-shrink", "--faults-to=all", *FAILS_AT_C)
    assert (whole.returncode, len(faults_in(tmp_path / "all")), whole.stderr.count("\n  - ")) == (7, 4, 4), whole.stderr


def test_a_command_that_fails_without_faults_blames_no_seed(tmp_path: Path) -> None:
    passes_once = WRITER + "was_run = Path('ran').exists(); Path('ran').touch(); sys.exit(7 * was_run)"
    for flags, command, verdict in [
        (["--seeds=9"], ["sh", "-c", "exit 7"], "broken"),
        (["--seed=9"], ["sh", "-c", "exit 7"], "broken"),
        ([SEED, "--seeds=9", "--faults=restart"], [sys.executable, "-c", passes_once], "flaky"),
    ]:
        run = control(tmp_path, "test", *flags, "--", *command)
        assert run.returncode == 7 and f"the command is {verdict}" in run.stderr, run.stderr
        assert "repeat it with" not in run.stderr and len(list(tmp_path.glob("*.jsonl"))) == (verdict == "flaky")


def test_one_failure_without_faults_after_the_shrinking_does_not_discard_its_result(tmp_path: Path) -> None:
    once = "if not lost and Path('ran').exists() and not Path('failed').exists(): Path('failed').touch(); sys.exit(7)"
    program = f"{WRITER}{once}\nPath('ran').touch(); sys.exit(7 * ('c' in lost))"
    run = control(tmp_path, "test", SEED, "--seeds=1", "--faults-to=kept", *FAILS_AT_C[:-1], program)
    assert ("restart", "configmaps/default/c", 1) in faults_in(tmp_path / "kept"), run.stderr
    assert re.search(r"again in (\d+) of \1 runs with .*, and in 1 of \d+ runs without", run.stderr), run.stderr
    assert run.returncode == 7 and "seed 46 failed" in run.stderr


def test_ctrl_c_while_shrinking_keeps_the_fewest_faults_so_far(tmp_path: Path) -> None:
    # The first run with a single fault hangs.
    program = WRITER + "if len(lost) == 1: Path('hangs').touch(); time.sleep(600)\nsys.exit(7 * ('c' in lost))"
    line = [CONTROL, "test", SEED, "--faults-to=faults", *FAILS_AT_C[:-1], program]
    options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE, "text": True}
    with Process(line, ending=signal.SIGINT, cwd=tmp_path, env=ENVIRONMENT, **options) as child:
        child.until("a rerun hangs", (tmp_path / "hangs").exists)
        child.send_signal(signal.SIGINT)
        _, errors = child.communicate(timeout=WAIT_SECONDS)
    assert (child.returncode, len(faults_in(tmp_path / "faults"))) == (7, 2), errors
    assert "2 of 4 faults (fewer may do: the search was stopped)" in errors and "configmaps/default/c" in errors


def test_a_replay_injects_the_faults_of_its_file_however_it_was_saved(tmp_path: Path) -> None:
    fault = '{"fault": "restart", "object": "configmaps/default/a", "nth": 1}'
    (tmp_path / "faults").write_text(f"\ufeff{fault}\r\n\r\n")
    script = "kubectl create configmap a || KUBECONFIG=$MECHI_OBSERVER_KUBECONFIG kubectl get configmap a -o name"
    run = control(tmp_path, "test", "--replay=faults", "--", "sh", "-c", script)
    assert (run.returncode, run.stdout, "faults: 1;" in run.stderr) == (0, "configmap/a\n", True), run.stderr
    (tmp_path / "faults").write_text(f"{fault}\n{fault.replace('restart', 'fire')}")
    assert "faults, line 2: unknown variant `fire`" in control(tmp_path, "test", "--replay=faults", "--", "true").stderr


def test_a_run_that_injects_nothing_is_incomplete_and_a_wrong_target_is_refused_first(tmp_path: Path) -> None:
    (tmp_path / "typo").write_text('{"fault": "stall", "object": "configmap/default/a", "nth": 1}')
    (tmp_path / "zero").write_text('{"fault": "stall", "object": "configmaps/default/a", "nth": 0}')
    (tmp_path / "empty").touch()
    (tmp_path / "letter").write_text("Dear operator")
    for flags, code, text in [
        ("--replay typo", 4, "never reached this step"),
        ("--replay zero", 1, "nth counts from 1"),
        ("--replay empty", 4, "has no fault"),
        ("--seeds 2", 4, "nothing was tested"),
        ("--seeds 2 --faults-to letter", 1, "would overwrite letter"),
        ("--seeds 2 --faults-to no/such", 1, "cannot be written"),
    ]:
        done = control(tmp_path, "test", *flags.split(), "--", "true")
        assert (done.returncode, text in done.stderr) == (code, True), done.stderr
    other = control(tmp_path, "test", "--replay=typo", "--", "kubectl", "create", "configmap", "a")
    assert other.returncode == 4 and "this replay proves no fix" in other.stderr, other.stderr


def test_seeds_and_replays_fail_if_a_run_without_faults_has_failed(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    for flags in ["--seed=1 --jobs=2", "--replay=empty --compare --settle=0s --patience=0s"]:
        # Only the first run fails.
        run = control(tmp_path, "test", "--nodes=0", *flags.split(), "--", "sh", "-c", "! mkdir ran")
        assert run.returncode == 1 and "the test is flaky: it fails in 1 of" in run.stderr, run.stderr
        (tmp_path / "ran").rmdir()
