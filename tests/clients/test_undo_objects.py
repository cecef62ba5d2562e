"""What `mechictl undo` writes and leaves of Kubernetes' objects, on a store alone, with a stand-in for kubectl."""

import json
import os
from base64 import b64decode

import pytest

from conftest import Process
from test_undo import MARK, PIPES, QUICKLY, plans, store  # noqa: F401 (fixtures)

DEFINITION = "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com"
WIDGET = "example.com/widgets/shop/w"
CLAIM, VOLUME = "persistentvolumeclaims/shop/data", "persistentvolumes/v"
KINDS = {"namespaces": "Namespace", "pods": "Pod"}


def item(uid, owner=None, marked=False, **fields):
    metadata = {"uid": uid} | ({"ownerReferences": [{"uid": owner}]} if owner else {}) | (MARK if marked else {})
    return {"apiVersion": "v1", "metadata": metadata} | fields


def encrypted(key_name):
    return b"k8s:enc:aescbc:v1:%s:\xff" % key_name.encode()


def definition(*versions, uid="crd"):
    spec = {"scope": "Namespaced", "versions": [{"name": name} for name in versions]}
    return item(uid, apiVersion="apiextensions.k8s.io/v1beta1", spec=spec, status={"storedVersions": versions[-1:]})


def service(uid, ip, port):
    return item(uid, spec={"clusterIP": ip, "ports": [{"nodePort": port}]})


def volume(claim_uid, policy="Retain"):
    claim = {"namespace": "shop", "name": "data", "uid": claim_uid}
    return item("pv", spec={"claimRef": claim, "persistentVolumeReclaimPolicy": policy}, status={"phase": "Bound"})


BOUND_CLAIM = item("pvc", spec={"volumeName": "v"}, status={"phase": "Bound"})
WIDGET_V1 = item("w", apiVersion="example.com/v1")


class Plane:
    """The keys below one --etcd-prefix."""

    def __init__(self, member, root="/registry/"):
        self.store, self.root = member, root

    def put(self, objects):
        """Writes each object in a revision of its own; None deletes it. Returns the last revision."""
        for path, value in objects.items():
            if value is None:
                self.store.ctl(f"del {self.root}{path}")
                continue
            if isinstance(value, dict):
                parts = path.split("/")
                namespace = {"namespace": parts[-2]} if parts[-2] in ("shop", "other") else {}
                value = value | {"kind": KINDS.get(parts[0], "Other"), "metadata": value["metadata"] | namespace}
                value = json.dumps(value).encode()
            self.store.put({f"{self.root}{path}".encode(): value})
        return self.store.revision()

    def delete_namespace(self, paths):
        self.put({"namespaces/shop": item("ns", marked=True)} | dict.fromkeys(paths))
        self.put({"namespaces/shop": None})

    def get(self, path):
        found = self.store.all().get(f"{self.root}{path}".encode())
        return found and (json.loads(found[0]) if found[0].startswith(b"{") else found[0])

    def undo(self, words="--namespace shop"):
        """Returns the reasons of the keys that are left. The exit code must say whether there are any."""
        before = self.store.all()
        is_partial = '"left","key"' in self.store.undo(f"{words} --dry-run -w json")
        said = self.store.undo(f"{words} {QUICKLY} -w json", 6 if is_partial else 0)
        assert set(before) <= set(self.store.all()), "nothing is deleted"
        return self.left(said)

    def left(self, said):
        rows = [json.loads(line) for line in said.splitlines() if line.startswith('{"action":"left"')]
        return {b64decode(row["key"]).decode().removeprefix(self.root): row["reason"] for row in rows}


@pytest.fixture
def plane(store):  # noqa: F811
    plane = Plane(store)
    plane.put({"namespaces/default": item("default"), "namespaces/shop": item("ns")})
    return plane


# What the namespace had, what the cluster had beside it, what happens after the deletion, and what must be left.
CASES = {
    "nothing": (
        {CLAIM: BOUND_CLAIM, WIDGET: WIDGET_V1, "secrets/shop/s": encrypted("a")},
        {VOLUME: volume("pvc"), DEFINITION: definition("v1"), "secrets/other/s": encrypted("a")},
        {DEFINITION: definition("v1", "v2")},
        {},
    ),
    "created again": (
        {"deployments/shop/d": item("d"), "replicasets/shop/r": item("r", "d"), "pods/shop/p": item("p", "r")},
        {},
        {"namespaces/shop": item("new-ns"), "deployments/shop/d": item("new-d"), "pods/shop/new": item("new-p")},
        {"namespaces/shop": "created_again", "deployments/shop/d": "created_again"}
        | {"replicasets/shop/r": "dependent", "pods/shop/p": "dependent"},
    ),
    "retired key": (
        {"secrets/shop/s": encrypted("a")},
        {"secrets/other/s": encrypted("a")},
        {"secrets/other/s": encrypted("b")},
        {"secrets/shop/s": "unverified"},
    ),
    "reused key name": (
        {"secrets/shop/s": encrypted("a")},
        {"secrets/other/s": encrypted("a")},
        {"secrets/other/s": encrypted("a") + b"rewritten"},
        {"secrets/shop/s": "unverified"},
    ),
    "encrypted since": (
        {"secrets/shop/s": item("s")},
        {"secrets/other/s": item("o")},
        {"secrets/other/s": encrypted("a")},
        {"secrets/shop/s": "unverified"},
    ),
    "dropped beta": (
        {"cronjobs/shop/c": item("c", apiVersion="batch/v1beta1")},
        {"cronjobs/other/c": item("o", apiVersion="batch/v1beta1")},
        {"cronjobs/other/c": item("o", apiVersion="batch/v1")},
        {"cronjobs/shop/c": "unverified"},
    ),
    "dropped version": ({WIDGET: WIDGET_V1}, {DEFINITION: definition("v1")}, {DEFINITION: definition("v2")}, None),
    "no definition": ({WIDGET: WIDGET_V1}, {DEFINITION: definition("v1")}, {DEFINITION: None}, None),
    "port": (
        {"services/specs/shop/s": service("s", "10.0.0.1", 30_001), "endpointslices/shop/e": item("e", "s")},
        {},
        {"services/specs/other/s": service("o", "10.0.0.2", 30_001)},
        {"services/specs/shop/s": "address", "endpointslices/shop/e": "dependent"},
    ),
    "cluster IP": (
        {"services/specs/shop/s": service("s", "10.0.0.1", 30_001), "services/endpoints/shop/s": item("e")},
        {},
        {"services/specs/other/s": service("o", "10.0.0.1", 30_002)},
        {"services/specs/shop/s": "address", "services/endpoints/shop/s": "dependent"},
    ),
    "pod IP": (
        {"pods/shop/p": item("p", status={"podIP": "10.1.0.1"})},
        {},
        {"pods/other/p": item("o", status={"podIPs": [{"ip": "10.1.0.1"}]})},
        {"pods/shop/p": "address"},
    ),
    "erased volume": ({CLAIM: BOUND_CLAIM}, {VOLUME: volume("pvc")}, {VOLUME: None}, {CLAIM: "volume"}),
    "taken volume": ({CLAIM: BOUND_CLAIM}, {VOLUME: volume("pvc")}, {VOLUME: volume("theirs")}, {CLAIM: "volume"}),
}


@pytest.mark.parametrize("case", CASES)
def test_only_what_conflicts_with_the_cluster_is_left(plane, case):
    own, beside, later, left = CASES[case]
    left = {WIDGET: "definition"} if left is None else left
    plane.put(beside | own)
    wanted = {path: plane.get(path) for path in [*own, "namespaces/shop"] if path not in left}
    plane.delete_namespace(own)
    plane.put(later)
    wanted |= {path: plane.get(path) for path in [*left, *later]}

    assert plane.undo() == left
    assert {path: plane.get(path) for path in wanted} == wanted


def test_a_moment_reverts_objects_but_neither_replaces_nor_deletes_nor_unbinds_one(plane):
    old = {"configmaps/shop/changed": item("c", data="old"), "configmaps/shop/again": item("a")}
    old |= {"secrets/shop/again": encrypted("a"), CLAIM: item("pvc"), "pods/shop/p": item("p")}
    good = plane.put(old | {"ranges/servicenodeports": b'{"kind":"RangeAllocation","data":""}'})
    plane.put({"secrets/shop/again": None})
    plane.put(
        {"configmaps/shop/changed": item("c", data="new"), "configmaps/shop/again": item("other")}
        | {"secrets/shop/again": encrypted("b"), "secrets/shop/new": encrypted("b"), "events/shop/e": item("e")}
        | {CLAIM: BOUND_CLAIM, "pods/shop/p": item("p", spec={"nodeName": "n"})}
        | {"ranges/servicenodeports": b'{"kind":"RangeAllocation","data":"AQ=="}'}
    )
    plane.put({"events/shop/e": json.dumps({"kind": "Event", "metadata": {"uid": "e"}}).encode()})

    assert plane.undo(f"--prefix /registry/ --to {good}") == {
        "configmaps/shop/again": "created_again",
        "secrets/shop/again": "created_again",
        "secrets/shop/new": "newer",
        CLAIM: "reassigned",
        "pods/shop/p": "reassigned",
    }
    assert plane.get("configmaps/shop/changed")["data"] == "old"
    assert plane.get("ranges/servicenodeports")["data"] == "AQ=="


def test_a_revert_gives_no_live_object_to_an_owner_that_stays_deleted(plane):
    good = plane.put({"statefulsets/shop/db": item("db"), CLAIM: item("pvc", "db")})
    plane.put({CLAIM: item("pvc"), "statefulsets/shop/db": None})
    assert plane.undo(f"/registry/{CLAIM} --to {good}") == {CLAIM: "dependent"}
    assert plane.undo(f"--namespace shop --to {good}") == {}
    assert plane.get(CLAIM)["metadata"]["ownerReferences"] == [{"uid": "db"}]


def test_a_volume_that_would_be_erased_comes_back_only_after_its_claim(plane):
    plane.put({VOLUME: volume("pvc", "Delete"), CLAIM: BOUND_CLAIM})
    plane.store.ctl("del --prefix /registry/persistentvolume")
    assert plane.undo(f"/registry/{VOLUME}") == {VOLUME: "volume"}

    assert plane.undo("--prefix /registry/persistentvolume") == {}
    claim, pv = (plane.store.history(f"/registry/{path}")[0][-1]["revision"] for path in [CLAIM, VOLUME])
    assert claim < pv


def test_the_node_port_is_claimed_and_one_that_is_taken_during_the_question_is_left(plane):
    bitmap = b'{"kind":"RangeAllocation","range":"30000-32767","data":"AQ=="}'
    own = {f"services/specs/shop/{n}": service(str(n), f"10.0.0.{n}", 30_000 + n) for n in [1, 2]}
    plane.put(own | {"ranges/servicenodeports": bitmap})
    plane.delete_namespace(own)

    def take_port():
        plane.put({"services/specs/other/s": service("o", "10.0.0.9", 30_002)})

    said = plane.store.asked("--namespace shop --pause=1ms", take_port, b"y\n", 6)
    assert "shop/2  another object has its address" in said and "2 keys undone, 1 left" in said
    assert plane.get("services/specs/shop/1") and not plane.get("services/specs/shop/2")
    assert b64decode(plane.get("ranges/servicenodeports")["data"]) == b"\x03"


def test_objects_that_were_deleted_before_their_namespace_come_back_with_their_last_values(plane):
    own = {"secrets/shop/s": item("s"), "configmaps/shop/c": item("c", data="old")}
    release = {"annotations": {"meta.helm.sh/release-name": "shop", "meta.helm.sh/release-namespace": "shop"}}
    chart = {path: {"metadata": release | {"uid": path}} for path in ["clusterroles/r", "secrets/shop/s"]}

    def record(status):
        return {"secrets/shop/record": {"metadata": {"uid": "record", "labels": {"owner": "helm", "status": status}}}}

    plane.put(own | chart | record("deployed") | {"minions/n": item("n"), "pods/shop/replaced": item("p", "rs")})
    plane.put({"pods/shop/replaced": None} | record("uninstalling"))
    plane.put(dict.fromkeys([*chart, "minions/n", "secrets/shop/record"]))
    plane.put({"configmaps/shop/c": item("c", data="new"), "configmaps/shop/late": item("l")})
    plane.delete_namespace(["configmaps/shop/c", "configmaps/shop/late"])

    assert plane.undo() == {"clusterroles/r": "outside"}
    assert plane.get("secrets/shop/s") and plane.get("configmaps/shop/late")
    assert plane.get("secrets/shop/record")["metadata"]["labels"]["status"] == "deployed"
    assert plane.get("configmaps/shop/c")["data"] == "new" and not plane.get("pods/shop/replaced")


def test_a_definition_comes_back_with_its_objects_and_a_revert_brings_none(plane):
    good = plane.put({DEFINITION: definition("v1"), WIDGET: WIDGET_V1, "pods/shop/p": item("p")})
    plane.put({DEFINITION: definition("v1") | item("crd", marked=True), WIDGET: None, "pods/shop/p": None})
    plane.put({DEFINITION: None})
    assert plane.undo(f"/registry/{DEFINITION}") == {}
    assert plane.get(DEFINITION) and plane.get(WIDGET) and not plane.get("pods/shop/p")

    plane.put({DEFINITION: definition("v1", "v2"), WIDGET: None})
    assert plane.undo(f"/registry/{DEFINITION} --to {good}") == {DEFINITION: "reassigned"}
    assert not plane.get(WIDGET)


def test_the_prefix_of_the_api_server_is_found_and_its_neighbour_is_not_reached(store):  # noqa: F811
    own, neighbour = Plane(store, "/k8s/t1/"), Plane(store, "/k8s/t10/")
    objects = {"namespaces/default": item("default"), "namespaces/shop": item("ns"), "pods/shop/p": item("p")}
    own.put(objects)
    own.delete_namespace(["pods/shop/p"])
    assert own.undo() == {} and own.get("pods/shop/p")

    good = neighbour.put(objects)
    own.delete_namespace(["pods/shop/p"])
    neighbour.put({"pods/shop/p": None, "pods/shop/later": item("l")})
    assert "one of /k8s/t1/, /k8s/t10/" in store.undo(f"--namespace shop {QUICKLY}", 1)
    assert own.undo(f"--namespace shop --prefix /k8s/t1 --to {good}") == {}
    assert own.get("pods/shop/p") and not neighbour.get("pods/shop/p")


def test_other_keys_do_not_hide_a_control_plane_whose_only_namespace_was_deleted(plane):
    for first in range(0, 2_100, 100):
        plane.store.put({b"/filler/%d" % number: b"" for number in range(first, first + 100)})
    plane.put({"namespaces/default": None, "namespaces/shop": item("ns"), "pods/shop/p": item("p")})
    plane.delete_namespace(["pods/shop/p"])
    assert plane.undo() == {} and plane.get("pods/shop/p")
    assert "/registry/" in plane.store.undo(f"--namespace other {QUICKLY}", 1)


def test_an_encrypted_object_of_a_resource_with_the_name_of_the_namespace_is_not_in_it(plane):
    good = plane.put({"example.com/shop/lost": encrypted("a")})
    plane.put({"example.com/shop/lost": None, "example.com/shop/newer": encrypted("a")})
    assert plane.undo(f"--namespace shop --to {good}") == {}
    assert not plane.get("example.com/shop/lost")


@pytest.fixture
def kubectl(plane, tmp_path, monkeypatch):
    """Stands in for a cluster that can read the Secret `good`, and whose namespace `shop` is terminating."""
    revision = plane.store.history("/registry/namespaces/default")[0][-1]["revision"]
    default = {"kind": "Namespace", "metadata": {"uid": "default", "resourceVersion": str(revision)}}
    secrets = {"kind": "List", "items": [{"metadata": {"name": "good"}}]}
    (tmp_path / "kubectl").write_text(f"""#!/bin/sh
        case "$*" in
          *"kubeconfig other "*) echo '{json.dumps(default).replace("default", "other")}' ;;
          *"namespaces default") echo '{json.dumps(default)}' ;;
          *"namespaces shop") echo '{json.dumps({"metadata": MARK | {"name": "shop"}})}' ;;
          *"=shop -- secrets good"*) echo '{json.dumps(secrets)}' ;;
        esac
        case "$*" in *retired) echo 'no matching key' >&2; exit 1 ;; esac""")
    (tmp_path / "kubectl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")


def test_what_the_api_does_not_return_is_taken_back(plane, kubectl):
    own = {"secrets/shop/good": encrypted("a"), "secrets/shop/retired": encrypted("b")}
    plane.put(own)
    plane.delete_namespace(own)

    assert "names another cluster" in plane.store.undo(f"--namespace shop --kubeconfig other {QUICKLY}", 1)
    assert not plane.get("namespaces/shop")
    said = plane.store.undo(f"--namespace shop --kubeconfig own {QUICKLY} -w json", 6)
    assert plane.left(said) == {"secrets/shop/retired": "unreadable"} and "no matching key" in said
    assert plane.get("secrets/shop/good") and not plane.get("secrets/shop/retired")

    # As if an undo had been killed before it read this back, and its plan were lost.
    plane.put({"secrets/shop/retired": encrypted("b")})
    assert plane.undo("--namespace shop --kubeconfig own") == {"secrets/shop/retired": "stranded"}
    assert plane.undo() == dict.fromkeys(own, "unverified")


def test_the_api_tells_whether_an_encrypted_namespace_is_terminating(plane, kubectl):
    good = plane.put({"namespaces/shop": encrypted("a"), "pods/shop/p": item("p")})
    words = f"--namespace shop --only-deleted --to {good}"
    plane.put({"namespaces/shop": encrypted("a") + b"marked", "pods/shop/p": None})
    assert "may be terminating: give --kubeconfig" in plane.store.undo(f"{words} {QUICKLY}", 1)
    assert plane.undo(f"{words} --kubeconfig own") == {}
    assert plane.get("namespaces/shop") == encrypted("a") and plane.get("pods/shop/p")

    plane.put({"namespaces/shop": None, "pods/shop/p": None})
    assert plane.undo(words) == {"namespaces/shop": "unverified", "pods/shop/p": "dependent"}


def test_the_removal_of_a_terminating_namespace_by_a_killed_undo_is_no_later_deletion(plane):
    plane.put({"pods/shop/p": item("p")})
    marked = plane.put({"namespaces/shop": item("ns", marked=True), "pods/shop/p": None})
    with Process(plane.store.line("undo --namespace shop --yes --pause=1h"), **PIPES) as undo:
        assert any("step 2 of" in line for line in undo.stdout)

    plane.store.ctl(f"compaction {marked}")
    assert "this finishes the plan" in plane.store.undo(f"--namespace shop {QUICKLY}")
    assert plane.get("namespaces/shop") and plane.get("pods/shop/p")


def test_the_objects_that_are_left_are_saved_for_their_owner_alone(plane, tmp_path):
    plane.put({CLAIM: BOUND_CLAIM})
    wanted, file = plane.get(CLAIM), tmp_path / "left.json"
    plane.delete_namespace([CLAIM])

    assert "--save-left=FILE saves" in plane.store.undo("--namespace shop --dry-run")
    plane.store.undo(f"--namespace shoe --dry-run --save-left {file}", 1)
    plane.store.undo(f"--namespace shop --dry-run --save-left {file}")
    assert json.loads(file.read_text()) == wanted and file.stat().st_mode & 0o777 == 0o600
    assert "exists: name a new file" in plane.store.undo(f"--namespace shop --dry-run --save-left {file}", 1)
