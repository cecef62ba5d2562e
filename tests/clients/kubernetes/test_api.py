"""The API server of `mechi-control up`, beyond what kubectl shows."""

import base64
import json
import ssl
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from operators import MAPS, SECRETS, Object
from plane import UNENFORCED, Plane, up

from conftest import PROGRAMS, eventually

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
DEPLOYMENTS, PODS = "/apis/apps/v1/namespaces/default/deployments", "/api/v1/namespaces/default/pods"
THINGS, OLD_THINGS = (f"/apis/test.example/{version}/namespaces/default/things" for version in ["v2", "v1"])


@pytest.fixture
def plane(tmp_path: Path) -> Iterator[Plane]:
    with up(tmp_path, "--nodes=2", "--cpu=4", UNENFORCED) as running:
        yield running


def workload(**container: Any) -> Object:
    template = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "c:1"} | container]}}
    return {"replicas": 3, "selector": {"matchLabels": {"a": "b"}}, "template": template}


def owned_by(owner: Object, **metadata: Any) -> Object:
    names = {"apiVersion": owner["apiVersion"], "kind": owner["kind"], "blockOwnerDeletion": True}
    return {"ownerReferences": [names | {field: owner["metadata"][field] for field in ["name", "uid"]}]} | metadata


def define_things(plane: Plane, schema: Object, **spec: Any) -> None:
    version = {"served": True, "schema": {"openAPIV3Schema": {"type": "object"} | schema}}
    versions = [version | {"name": "v2", "storage": True}, version | {"name": "v1", "storage": False}]
    spec |= {"group": "test.example", "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"}}
    plane.create(DEFINITIONS, "things.test.example", spec=spec | {"versions": versions})


def test_a_watch_adds_and_deletes_objects_that_enter_and_leave_its_selection(plane: Plane) -> None:
    plane.create(MAPS, "old", {"labels": {"x": "1"}})
    events = plane.api.events(MAPS, labelSelector="x in (1,2)", sendInitialEvents="true", allowWatchBookmarks="true")
    plane.create(MAPS, "new")
    for value in "123":
        plane.api("PATCH", f"{MAPS}/new", {"metadata": {"labels": {"x": value}}})
    plane.api("DELETE", f"{MAPS}/old")
    seen = [next(events) for _ in range(6)]
    assert [kind for kind, _ in seen] == ["ADDED", "BOOKMARK", "ADDED", "MODIFIED", "DELETED", "DELETED"]
    assert seen[1][1]["metadata"]["annotations"] == {"k8s.io/initial-events-end": "true"}
    versions = [int(item["metadata"]["resourceVersion"]) for _, item in seen]
    assert versions == sorted(versions)


def test_all_pages_of_a_list_are_of_one_revision_and_of_one_resource(plane: Plane) -> None:
    for name in "abc":
        plane.create(MAPS, name)
    token = plane.get(f"{MAPS}?limit=2")["metadata"]["continue"]
    plane.api("DELETE", f"{MAPS}/c")
    assert plane.get(f"{MAPS}?limit=2&continue={token}")["items"][0]["metadata"]["name"] == "c"
    assert plane.get(f"{SECRETS}?continue={token}")["code"] == 400


def test_an_apply_removes_what_it_gave_up_with_its_defaults_and_keeps_other_managers_fields(plane: Plane) -> None:
    def apply(manager: str, spec: Object) -> Object:
        body = {"apiVersion": "apps/v1", "kind": "Deployment", "spec": spec}
        return plane.api("PATCH", f"{DEPLOYMENTS}/web?fieldManager={manager}", body, "apply-patch+yaml").json()

    apply("one", workload(livenessProbe={"tcpSocket": {"port": 1}}, env=[{"name": "A"}], ports=[{"containerPort": 1}]))
    apply("two", {"template": {"spec": {"containers": [{"name": "c", "env": [{"name": "B"}]}]}}})
    [container] = apply("one", workload())["spec"]["template"]["spec"]["containers"]
    assert (container["env"], container.keys() & {"livenessProbe", "ports"}) == ([{"name": "B"}], set())
    assert apply("two", {"replicas": 1})["message"].endswith('conflict with "one": .spec.replicas')


def test_a_json_patch_takes_a_missing_field_for_null(plane: Plane) -> None:
    plane.create(MAPS, "a")
    patch = [{"op": "test", "path": "/data", "value": None}, {"op": "add", "path": "/data", "value": {"a": "1"}}]
    assert [plane.api("PATCH", f"{MAPS}/a", patch, "json-patch+json").status_code for _ in range(2)] == [200, 422]


def test_objects_have_the_fields_that_go_writes_and_canonical_quantities(plane: Plane) -> None:
    limits = {"cpu": "0.5", "memory": "1024Mi", "example.com/x": 2000}
    plane.create(DEPLOYMENTS, "web", spec=workload(resources={"limits": limits}))
    pod = eventually("a pod runs", lambda: plane.get(PODS)["items"])[0]
    canonical = {"cpu": "500m", "memory": "1Gi", "example.com/x": "2k"}
    assert pod["spec"]["containers"][0]["resources"] == {"limits": canonical, "requests": canonical}
    plane.create(PODS, "bare", spec=workload()["template"]["spec"])
    [status] = eventually("it runs", lambda: plane.get(f"{PODS}/bare")["status"].get("containerStatuses"))
    assert (status["imageID"], status["restartCount"], status["lastState"]) == ("", 0, {})


def test_dependents_of_every_kind_are_collected_in_the_foreground_or_orphaned(plane: Plane) -> None:
    define_things(plane, {})
    owner, other = plane.create(THINGS, "owner"), plane.create(THINGS, "other")
    plane.create(DEPLOYMENTS, "web", owned_by(owner), spec=workload())
    plane.create(MAPS, "held", owned_by(owner, finalizers=["test.example/hold"]))
    plane.create(MAPS, "orphan", owned_by(other))
    plane.api("DELETE", f"{THINGS}/owner", {"propagationPolicy": "Foreground"})
    plane.api("DELETE", f"{THINGS}/other", {"propagationPolicy": "Orphan"})
    eventually("two are gone", lambda: plane.is_gone(f"{DEPLOYMENTS}/web") and plane.is_gone(f"{THINGS}/other"))
    assert plane.get(f"{THINGS}/owner")["metadata"]["finalizers"] == ["foregroundDeletion"]
    assert "ownerReferences" not in plane.get(f"{MAPS}/orphan")["metadata"]
    plane.api("PATCH", f"{MAPS}/held", {"metadata": {"finalizers": None}})
    eventually("all are gone", lambda: plane.is_gone(f"{THINGS}/owner") and not plane.get(PODS)["items"])


def test_a_stuck_namespace_names_what_is_left_and_who_holds_it(plane: Plane) -> None:
    namespace = "/api/v1/namespaces/stuck"
    plane.create("/api/v1/namespaces", "stuck")
    plane.create(f"{namespace}/secrets", "held", {"finalizers": ["test.example/hold"]})
    plane.api("DELETE", namespace)
    assert plane.api("POST", f"{namespace}/secrets", {"metadata": {"name": "late"}}).status_code == 403
    eventually("it says why", lambda: "hold in 1 resource" in plane.run("mechi-control failing").stdout)
    failing = plane.run("mechi-control failing -o json --exit-code")
    names = [item["object"] for item in json.loads(failing.stdout)["items"]]
    assert (failing.returncode, names) == (1, ["namespace/stuck", "secret/held"])
    plane.api("PATCH", f"{namespace}/secrets/held", {"metadata": {"finalizers": None}})
    eventually("it is gone", lambda: plane.is_gone(namespace))
    assert plane.run("mechi-control failing --exit-code").returncode == 0


def test_rules_see_typed_values_escaped_names_and_the_old_value(plane: Plane) -> None:
    rules = ["self.max__dash__age < duration('1h')", "self.ratio < 1.5 && isIP(self.ip)", "self.ip == oldSelf.ip"]
    rules += ["self.ip.split('.').all(part, part.size() <= 3)"]
    fields = {
        "max-age": {"type": "string", "format": "duration"},
        "ratio": {"type": "number"},
        "ip": {"type": "string"},
    }
    spec = {"type": "object", "properties": fields, "x-kubernetes-validations": [{"rule": rule} for rule in rules]}
    define_things(plane, {"properties": {"spec": spec}})
    plane.create(THINGS, "a", spec={"max-age": "5m", "ratio": 1, "ip": "10.0.0.1"})
    for change, rule in zip([{"max-age": "2h"}, {"ratio": 2}, {"ip": "10.0.0.2"}], rules, strict=False):
        assert plane.api("PATCH", f"{THINGS}/a", {"spec": change}).json()["message"].endswith(f"failed rule: {rule}")


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        if self.path == "/convert":
            version = request["desiredAPIVersion"]
            objects = [item | {"apiVersion": version, "seenAs": version} for item in request["objects"]]
            response = {"result": {"status": "Success"}, "convertedObjects": objects}
        elif self.path == "/mutate":
            patch = json.dumps([{"op": "add", "path": "/data/by", "value": request["userInfo"]["username"]}])
            response = {"allowed": True, "patch": base64.b64encode(patch.encode()).decode(), "warnings": ["changed"]}
        else:
            response = {"allowed": "bad" not in request["object"]["data"], "status": {"code": 403, "message": "no"}}
        body = json.dumps(review | {"response": response | {"uid": request["uid"]}}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def test_webhooks_change_refuse_and_convert_objects(plane: Plane, tmp_path: Path) -> None:
    for line in ["init", "add-member m --hosts 127.0.0.1", "add-client c"]:
        subprocess.run([PROGRAMS / "mechi", "certs", *line.split()], cwd=tmp_path, check=True, capture_output=True)
    tls, server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ThreadingHTTPServer(("127.0.0.1", 0), Webhook)
    tls.load_cert_chain(tmp_path / "certs/members/m/server.crt", tmp_path / "certs/members/m/server.key")
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    # envtest's bundle is the webhook's own certificate.
    bundles = {
        "mutate": "clients/c/members-ca.crt",
        "validate": "members/m/server.crt",
        "other": "clients/c/client.crt",
    }

    def client(path: str) -> Object:
        bundle = base64.b64encode((tmp_path / "certs" / bundles.get(path, bundles["mutate"])).read_bytes()).decode()
        return {"clientConfig": {"url": f"https://127.0.0.1:{server.server_port}//{path}", "caBundle": bundle}}

    rule = {"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}
    hook = {"name": "a.test.example", "rules": [rule], "sideEffects": "None", "admissionReviewVersions": ["v1"]}
    hook["matchConditions"] = [{"name": "not-free", "expression": "object.metadata.name != 'free'"}]
    for kind, path in [("mutating", "mutate"), ("validating", "validate")]:
        plane.create(
            f"/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations", "a", webhooks=[hook | client(path)]
        )
    changed = plane.api("POST", MAPS, {"metadata": {"name": "a"}, "data": {"x": "1"}})
    assert (changed.json()["data"], changed.headers["Warning"]) == ({"x": "1", "by": "admin"}, '299 - "changed"')
    refused = plane.api("POST", MAPS, {"metadata": {"name": "b"}, "data": {"bad": "1"}}).json()
    assert (refused["code"], refused["message"]) == (403, 'admission webhook "a.test.example" denied the request: no')
    assert plane.create(MAPS, "free", data={"bad": "1"})["data"] == {"bad": "1"}
    conversion = {"strategy": "Webhook", "webhook": client("convert") | {"conversionReviewVersions": ["v1"]}}
    define_things(plane, {"x-kubernetes-preserve-unknown-fields": True}, conversion=conversion)
    plane.create(OLD_THINGS, "a")
    assert [plane.get(f"{path}/a")["seenAs"] for path in [THINGS, OLD_THINGS]] == ["test.example/v2", "test.example/v1"]
    plane.create(
        "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations", "0", webhooks=[hook | client("other")]
    )
    assert "invalid peer certificate" in plane.api("POST", MAPS, {"metadata": {"name": "c"}}).json()["message"]
    server.shutdown()
    server.server_close()


def test_a_request_needs_a_token_of_this_start_and_a_role(plane: Plane, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    with up(tmp_path / "other", "--nodes=0") as other:
        for headers in [{}, {"Authorization": f"Bearer {other.api.token}"}]:
            codes = [plane.api("GET", path, headers=headers).status_code for path in ["/healthz", "/version", SECRETS]]
            assert codes == [200, 401, 401]
    assert plane.kubeconfig.stat().st_mode & 0o077 == 0
    plane.run("kubectl create sa a; kubectl create role r --verb=list,patch --resource=configmaps")
    plane.run("kubectl create rolebinding r --role=r --serviceaccount=default:a")
    robot = {"Authorization": f"Bearer {plane.run('kubectl create token a').stdout.strip()}"}
    paths = [MAPS, SECRETS, "/api/v1/configmaps", "/mechi/failing"]
    assert [plane.api("GET", path, headers=robot).status_code for path in paths] == [200, 403, 403, 403]
    assert plane.api("GET", MAPS, headers=robot | {"Impersonate-User": "admin"}).status_code == 403
    applies = robot | {"Content-Type": "application/apply-patch+yaml"}
    assert "cannot create" in plane.api("PATCH", f"{MAPS}/new?fieldManager=a", {"data": {}}, headers=applies).text
    plane.run("mechi-control advance 2h")
    assert plane.api("GET", MAPS, headers=robot).status_code == 401
    assert "needs --tls-cert" in plane.run("mechi-control up --listen 0.0.0.0:0").stdout
    assert "exists" in plane.run(f"mechi-control up --kubeconfig {plane.kubeconfig}").stdout


def test_bad_input_is_refused_with_its_limit_and_no_secret_is_logged(plane: Plane) -> None:
    assert plane.create(SECRETS, "s", stringData={"a": "hunter2"})["data"] == {"a": "aHVudGVyMg=="}
    doubling = [{"op": "copy", "from": "/data", "path": f"/data/{number}"} for number in range(60)]
    owners = [{"apiVersion": "v1", "kind": "Unknown", "name": "x" * 2_000_000, "uid": "1"}]
    for answer, code, text in [
        (plane.api("PATCH", f"{SECRETS}/s", {"data": {"a": "hunter2!"}}), 400, "illegal base64 data in data.a"),
        (plane.api("PATCH", f"{SECRETS}/s", doubling, "json-patch+json"), 413, "3145728 bytes at most"),
        (plane.api("PATCH", f"{SECRETS}/s", {"stringData": {"a": "x" * 2_000_000}}), 422, "1048576 bytes"),
        (plane.api("PATCH", f"{SECRETS}/s", {"metadata": {"ownerReferences": owners}}), 413, "1390000 at most"),
        (plane.api("POST", MAPS, None, "yaml", data="a: &a [*a]"), 400, "an alias of a value that it is part of"),
        (plane.api("POST", MAPS, None, "vnd.kubernetes.protobuf", data=b"k8s\0\x0a\x7f"), 400, "malformed protobuf"),
        (plane.api("POST", MAPS, [1]), 400, "must be an object"),
        (plane.api("GET", f"{MAPS}/a%2Fb"), 400, "no valid name"),
        (plane.api("GET", f"{MAPS}?labelSelector=a%20b"), 400, "unable to parse requirement"),
        (plane.api("GET", f"{PODS}/a/exec"), 404, "not found"),
    ]:
        assert (answer.status_code, text in answer.text, "hunter2" in answer.text) == (code, True, False), answer.text
    eventually("the requests are logged", lambda: "/exec" in plane.log.read_text())
    assert not [word for word in ["hunter2", "aHVudGVyMg", plane.api.token] if word in plane.log.read_text()]


def test_the_pods_of_a_killed_node_are_replaced_once_the_clock_has_passed_their_toleration(plane: Plane) -> None:
    def running_on() -> list[str]:
        pods = [pod for pod in plane.get(PODS)["items"] if "deletionTimestamp" not in pod["metadata"]]
        return sorted(pod["spec"]["nodeName"] for pod in pods if pod["status"]["phase"] == "Running")

    plane.create(DEPLOYMENTS, "web", spec=workload(resources={"limits": {"cpu": "2"}}) | {"replicas": 2})
    eventually("both nodes have a pod", lambda: running_on() == ["node-0", "node-1"])
    assert plane.run("mechi-control kill-node node-0").returncode == 0

    def has_moved() -> bool:
        plane.run("mechi-control advance 1m").check_returncode()
        return running_on() == ["node-1"] * 2

    eventually("the pod moved", has_moved)
    assert "node node-0 has not stopped it" in plane.run("mechi-control failing").stdout


def test_a_sidecar_counts_beside_the_containers_and_the_event_says_so(plane: Plane) -> None:
    container = {"image": "c:1", "resources": {"requests": {"cpu": "3"}}}
    sidecar = container | {"name": "side", "restartPolicy": "Always"}
    plane.create(PODS, "big", spec={"containers": [container | {"name": "c"}], "initContainers": [sidecar]})
    [event] = eventually("an event", lambda: plane.get("/api/v1/events?fieldSelector=involvedObject.name=big")["items"])
    assert "Insufficient cpu" in event["message"]
    newer = plane.get(f"/apis/events.k8s.io/v1/namespaces/default/events/{event['metadata']['name']}")
    assert (newer["kind"], newer["note"], newer["regarding"]["name"]) == ("Event", event["message"], "big")


def test_a_scale_down_keeps_the_pod_with_the_highest_deletion_cost(plane: Plane) -> None:
    plane.create(DEPLOYMENTS, "web", spec=workload())
    eventually("three are ready", lambda: plane.get(f"{DEPLOYMENTS}/web")["status"].get("readyReplicas") == 3)
    # Without a cost, a pod that shares its node goes first.
    pods = plane.get(PODS)["items"]
    nodes = [pod["spec"]["nodeName"] for pod in pods]
    name = next(pod["metadata"]["name"] for pod in pods if nodes.count(pod["spec"]["nodeName"]) > 1)
    plane.run(f"kubectl annotate pod {name} controller.kubernetes.io/pod-deletion-cost=5")
    plane.run("kubectl scale deployment web --replicas=1")
    eventually("one is left", lambda: len(plane.get(PODS)["items"]) == 1)
    assert not plane.is_gone(f"{PODS}/{name}")


def test_a_deployment_that_recreates_its_pods_is_not_available_without_them(plane: Plane) -> None:
    plane.create(
        DEPLOYMENTS, "web", spec=workload(resources={"limits": {"cpu": "5"}}) | {"strategy": {"type": "Recreate"}}
    )
    conditions = eventually("a status", lambda: plane.get(f"{DEPLOYMENTS}/web")["status"].get("conditions"))
    assert [condition["status"] for condition in conditions if condition["type"] == "Available"] == ["False"]


def test_an_object_written_in_an_old_version_gets_the_defaults_of_the_stored_one(plane: Plane) -> None:
    schemas = {"v1": {"size": {"type": "integer"}}, "v2": {"size": {"type": "integer", "default": 3}}}
    versions = [
        {"name": name, "served": True, "storage": name == "v2"}
        | {"schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}}
        for name, properties in schemas.items()
    ]
    spec = {"group": "test.example", "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"}}
    plane.create(DEFINITIONS, "things.test.example", spec=spec | {"versions": versions})
    assert plane.create(OLD_THINGS, "a").get("size") == 3
    assert plane.get(f"{OLD_THINGS}/a").get("size") == 3


def test_the_pods_and_events_of_the_built_in_controllers_have_the_fields_that_kubernetes_adds(plane: Plane) -> None:
    plane.create(DEPLOYMENTS, "web", spec=workload())
    eventually("three are ready", lambda: plane.get(f"{DEPLOYMENTS}/web")["status"].get("readyReplicas") == 3)
    pod = plane.get(PODS)["items"][0]
    status = pod["status"]
    assert (pod["spec"].get("preemptionPolicy"), status.get("qosClass")) == ("PreemptLowerPriority", "BestEffort")
    assert [status.get("podIPs"), status.get("hostIPs")] == [[{"ip": status[name]}] for name in ["podIP", "hostIP"]]
    assert plane.run(f"kubectl label pod {pod['metadata']['name']} c=d").returncode == 0
    events = eventually("events", lambda: plane.get("/api/v1/events")["items"][1:])
    assert len({event["metadata"].get("uid") for event in events} - {None}) == len(events)


def test_an_eviction_is_refused_while_it_would_violate_a_disruption_budget(plane: Plane) -> None:
    plane.create(DEPLOYMENTS, "web", spec=workload())
    eventually("three are ready", lambda: plane.get(f"{DEPLOYMENTS}/web")["status"].get("readyReplicas") == 3)
    budgets, name = (
        "/apis/policy/v1/namespaces/default/poddisruptionbudgets",
        plane.get(PODS)["items"][0]["metadata"]["name"],
    )
    plane.create(budgets, "web", spec={"maxUnavailable": 0, "selector": workload()["selector"]})
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    assert plane.api("POST", f"{PODS}/{name}/eviction", eviction).status_code == 429
    plane.api("PATCH", f"{DEPLOYMENTS}/web", {"spec": {"replicas": 4}})
    eventually("the budget follows its pods", lambda: plane.get(f"{budgets}/web")["status"]["currentHealthy"] == 4)
    plane.api("PATCH", f"{budgets}/web", {"spec": {"maxUnavailable": 1}})
    eventually("a disruption is allowed", lambda: plane.get(f"{budgets}/web")["status"]["disruptionsAllowed"] == 1)
    assert plane.run("kubectl get pdb --no-headers").stdout.split()[:4] == ["web", "N/A", "1", "1"]
    assert plane.api("POST", f"{PODS}/{name}/eviction", eviction).ok
    eventually("the pod is gone", lambda: plane.is_gone(f"{PODS}/{name}"))


def test_a_watch_without_events_gets_a_bookmark_with_the_newest_revision(plane: Plane) -> None:
    start = plane.get(MAPS)["metadata"]["resourceVersion"]
    newer = int(plane.create(SECRETS, "s")["metadata"]["resourceVersion"])
    kind, mark = next(plane.api.events(MAPS, resourceVersion=start, allowWatchBookmarks="true"))
    assert kind == "BOOKMARK" and int(mark["metadata"]["resourceVersion"]) >= newer


def test_a_deletion_answers_with_the_marks_that_kubernetes_sets(plane: Plane) -> None:
    def marks(path: str, **fields: Any) -> list[str]:
        plane.create(path, "a", **fields)
        return [name for name in plane.api("DELETE", f"{path}/a").json()["metadata"] if name.startswith("deletion")]

    assert marks("/api/v1/namespaces/default/services", spec={"ports": [{"port": 80}]}) == []
    assert marks("/api/v1/namespaces") == ["deletionTimestamp"]


def test_kubectl_explains_a_field_with_openapi_v2_in_protobuf(plane: Plane) -> None:
    explained = plane.run("kubectl explain --output=plaintext-openapiv2 deployment.spec.template.spec.containers.ports")
    assert "containerPort\t<integer> -required-" in explained.stdout, explained.stdout
