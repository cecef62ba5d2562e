"""`mechi-control test --confirm-on` injects the faults of a replay into a real kube-apiserver's traffic."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from plane import CONTROL, ENVIRONMENT, control
from real import Cluster, control_plane, needs_kubernetes
from test_faults import CLIENTS
from test_verdicts import DONE, ON_ORDER, ORDER, assert_says, python

from conftest import WAIT_SECONDS

pytestmark = needs_kubernetes


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with control_plane(tmp_path_factory.mktemp("real"), "--unsafe-no-fsync", controllers="ttl") as cluster:
        yield cluster


def replay_of(folder: Path, *faults: tuple[str, str, int]) -> list[str]:
    lines = [json.dumps({"fault": fault, "object": name, "nth": nth}) for fault, name, nth in faults]
    (folder / "faults").write_text("\n".join(lines))
    return ["test", "--replay=faults"]


def on(cluster: Cluster) -> list[str]:
    return [f"--confirm-on={cluster.home}/kubeconfig", "--yes"]


def test_a_bug_is_confirmed_and_only_the_objects_of_its_runs_are_deleted(cluster: Cluster, tmp_path: Path) -> None:
    cluster.create("v1", "Secret", {"name": "foreign"})
    operator = """api("POST", SECRETS, named("foreign"))
api("PATCH", SECRETS + "/foreign", {"metadata": {"labels": {"seen": "yes"}}})
api("POST", "/api/v1/namespaces", named("own"))
api("PATCH", MAPS + "/order", {"metadata": {"finalizers": ["example.com/hold"]}})
if api("POST", "/api/v1/namespaces/own/secrets", named("for-" + order["metadata"]["uid"])).ok:
    api("POST", SECRETS, named("second"))
"""
    flags = replay_of(tmp_path, ("crash-after", "secrets/own/for-{random}", 1))
    flags += [*on(cluster), "--settle=0s", "--patience=0s", f"--operator={python(ON_ORDER + operator + DONE)}"]
    run = control(tmp_path, *flags, "--", sys.executable, "-c", ORDER)
    assert_says(run, 1, "confirmed on", "missing: secrets/default/second", "not created: secrets/default/foreign\n")
    assert cluster.kubectl("get secrets --all-namespaces -o name") == "secret/foreign\n"
    assert not cluster.exists("configmap/order") and not cluster.exists("namespace/own")


def test_an_object_is_left_and_named_if_a_foreign_one_would_go_with_it(cluster: Cluster, tmp_path: Path) -> None:
    # Objects are left behind, so this test uses a kind that the others do not list.
    cluster.create("v1", "ServiceAccount", {"name": "old"})
    cluster.create("v1", "ServiceAccount", {"name": "swept", "labels": {"sweep": "yes"}})
    program = f"""{CLIENTS}import subprocess
ACCOUNTS = "/api/v1/namespaces/default/serviceaccounts"
def create_as_stranger(*words):
    subprocess.run(["kubectl", "--kubeconfig={cluster.home}/kubeconfig", "create", "sa", *words], check=True)
api("POST", "/api/v1/namespaces", named("shared"))
create_as_stranger("guest", "--namespace=shared")
create_as_stranger("new")
for name in ["old", "new"]:
    owner = api("POST", ACCOUNTS, named("owns-" + name)).json()["metadata"]
    reference = dict(apiVersion="v1", kind="ServiceAccount", name=owner["name"], uid=owner["uid"])
    api("PATCH", ACCOUNTS + "/" + name, dict(metadata=dict(ownerReferences=[reference])))
api("DELETE", ACCOUNTS + "?labelSelector=sweep")
api("POST", ACCOUNTS, named("swept"))
"""
    flags = replay_of(tmp_path, ("stall", "configmaps/default/a", 1))
    assert_says(
        control(tmp_path, *flags, *on(cluster), "--", sys.executable, "-c", program),
        3,
        "namespaces//shared (serviceaccounts/shared/guest depends on it)",
        "serviceaccounts/default/owns-old (serviceaccounts/default/old depends on it)",
        "serviceaccounts/default/owns-new (serviceaccounts/default/new depends on it)",
        "not created: serviceaccounts/default/new, serviceaccounts/default/old, serviceaccounts/default/swept\n",
    )
    assert cluster.kubectl("get serviceaccounts -o jsonpath={.items[*].metadata.name}") == "new old owns-new owns-old"
    assert cluster.kubectl("get namespace/shared -o jsonpath={.status.phase}") == "Active"


def test_a_program_sees_the_same_faults_through_the_proxy_as_on_mechi(cluster: Cluster, tmp_path: Path) -> None:
    program = f"""{CLIENTS}seen = []
def send(*request):
    try: seen.append(api(*request).status_code)
    except ConnectionError: seen.append("cut")
for name in "abc":
    send("POST", MAPS, named(name))
    send("GET", MAPS + "/" + name)
made = test("POST", MAPS, dict(metadata=dict(generateName="d-"), data=dict(n="0"))).json()
path = MAPS + "/" + made["metadata"]["name"]
send("PUT", path, made | dict(data=dict(n="1")))
for number in "234":
    events = api.events(MAPS, fieldSelector="metadata.name=" + made["metadata"]["name"])
    next(events)
    test("PATCH", path, dict(data=dict(n=number)))
    seen += [kind for kind, _ in events] if 409 in seen else []
api.token = "wrong"
send("GET", MAPS)
print(*seen)
sys.exit(409 in seen)
"""
    faults = [("refuse-500", "a", 1), ("restart", "b", 1), ("timeout", "c", 1), ("refuse-read-429", "c", 1)]
    faults += [("conflict", "d-*", 1), ("close", "d-*", 1), ("lose", "d-*", 2), ("compact", "d-*", 3)]
    flags = replay_of(tmp_path, *((fault, f"configmaps/default/{name}", nth) for fault, name, nth in faults))
    for place in [[], on(cluster)]:
        run = control(tmp_path, *flags, *place, "--", sys.executable, "-c", program)
        assert run.stdout.endswith("500 404 cut 200 504 429 409 MODIFIED ERROR MODIFIED ERROR 401\n"), run


@pytest.mark.parametrize(
    ("fault", "nth", "code", "text"),
    [("refuse-503", 1, 0, "not repeated on"), ("refuse-503", 9, 4, "undecided"), ("dead-node", 1, 3, "cannot inject")],
)
def test_a_correct_program_is_cleared_only_if_it_got_the_fault(
    cluster: Cluster, tmp_path: Path, fault: str, nth: int, code: int, text: str
) -> None:
    flags = replay_of(tmp_path, (fault, "configmaps/default/a", nth))
    script = "kubectl create configmap a || kubectl create configmap a"
    assert_says(control(tmp_path, *flags, *on(cluster), "--", "sh", "-c", script), code, text)


def test_nothing_runs_without_consent_or_on_a_kubeconfig_that_was_not_named(cluster: Cluster, tmp_path: Path) -> None:
    flags = replay_of(tmp_path, ("stall", "configmaps/default/a", 1))
    variables = ENVIRONMENT | {"KUBECONFIG": f"{cluster.home}/kubeconfig"}
    options = {"cwd": tmp_path, "env": variables, "capture_output": True, "text": True, "timeout": WAIT_SECONDS}
    keyboard, terminal = os.openpty()
    os.write(keyboard, b"no\nyes\n")
    for place, stdin, has_run, text in [
        (["--confirm-on=missing", "--yes"], subprocess.DEVNULL, False, "there is no such file"),
        (on(cluster)[:1], subprocess.DEVNULL, False, "add --yes"),
        (on(cluster)[:1], terminal, False, "nothing was sent"),
        (on(cluster)[:1], terminal, True, f"write to the cluster at https://127.0.0.1:{cluster.port}"),
    ]:
        run = subprocess.run([CONTROL, *flags, *place, "--", "touch", "ran"], stdin=stdin, **options)
        assert_says(run, 4 if has_run else 3, text)
        assert (tmp_path / "ran").exists() == has_run
    os.close(keyboard)
    os.close(terminal)
