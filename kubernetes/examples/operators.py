"""Operators with their tests: seven with a typical bug, and three correct ones in different styles.

All pass without faults. Each bug's docstring says how to provoke it on real Kubernetes. Needs the package requests.

mechi-control test --explore -- python3 operators.py lost-update
mechi-control test --explore -- python3 operators.py lost-update --fixed
mechi-control test --seeds 200 -- python3 operators.py work-queue

A buggy operator also runs apart from its test, which with --unchecked asserts nothing:

mechi-control test --explore --operator 'python3 operators.py unsafe-crash --operator' \\
    -- python3 operators.py unsafe-crash --test --unchecked
"""

import base64
import hashlib
import json
import os
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import requests

Object = dict[str, Any]
MAPS, SECRETS = "/api/v1/namespaces/default/configmaps", "/api/v1/namespaces/default/secrets"
PODS, DEPLOYMENTS = "/api/v1/namespaces/default/pods", "/apis/apps/v1/namespaces/default/deployments"
SITES = "/apis/example.com/v1/namespaces/default/sites"
# Every namespace has this ConfigMap, which is no input of these operators.
OWN = {"fieldSelector": "metadata.name!=kube-root-ca.crt"}
FIXED = "--fixed" in sys.argv
# Longer than a request takes, and shorter than a fault's delay.
STEP_SECONDS = 0.15


class Api:
    """A client that sends a request again if its connection breaks or its status is among `retried`, up to `tries`
    times in all."""

    def __init__(self, kubeconfig: str, tries: int = 20, retried: tuple[int, ...] = ()) -> None:
        self.tries = tries
        self.retried = retried
        config = json.loads(Path(kubeconfig).read_text())
        cluster, self.token = config["clusters"][0]["cluster"], config["users"][0]["user"]["token"]
        self.server, self.authority = cluster["server"], Path(kubeconfig + ".crt")
        # Another process may be reading the file.
        written = Path(f"{self.authority}.{os.getpid()}.{threading.get_ident()}")
        written.write_bytes(base64.b64decode(cluster["certificate-authority-data"]))
        written.replace(self.authority)

    def __call__(self, method: str, path: str, body: Any = None, media: str = "", **options: Any) -> requests.Response:
        media = media or ("merge-patch+json" if method == "PATCH" else "json")
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{media}"}
        options = {"json": body, "headers": headers, "verify": str(self.authority), "timeout": 120} | options
        for _ in range(self.tries):
            with suppress(requests.ConnectionError):
                response = requests.request(method, self.server + path, **options)
                if response.status_code not in self.retried:
                    return response
        raise ConnectionError(self.server)

    def events(self, path: str, **query: str) -> Iterator[tuple[str, Object]]:
        response = self("GET", path, params={"watch": "1"} | OWN | query, stream=True)
        # None yields each chunk as it arrives. The library accepts it, although its annotations do not.
        lines = response.iter_lines(chunk_size=None)  # type: ignore[call-overload]
        return ((event["type"], event["object"]) for event in map(json.loads, lines))


def start(work: Callable[..., Any], *arguments: Any) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


def inform(api: Api, path: str, changed: Callable[[Object], Any], sees_gaps: bool = True) -> dict[str, Object]:
    """Returns a cache that a thread keeps up to date, and calls `changed` in a new thread for each listed or written
    object. Without `sees_gaps` only events remove objects from the cache."""
    cache: dict[str, Object] = {}
    listed = threading.Event()

    def put(item: Object) -> None:
        cache[item["metadata"]["name"]] = item
        start(changed, item)

    def list_and_watch() -> None:
        page = api("GET", path, params=OWN).json()
        if sees_gaps:
            for name in cache.keys() - {item["metadata"]["name"] for item in page["items"]}:
                del cache[name]
        for item in page["items"]:
            put(item)
        listed.set()
        for kind, item in api.events(path, resourceVersion=page["metadata"]["resourceVersion"]):
            if kind == "DELETED":
                cache.pop(item["metadata"]["name"], None)
            elif kind != "ERROR":
                put(item)

    def run() -> None:
        while True:
            with suppress(requests.RequestException):
                list_and_watch()

    start(run)
    listed.wait()
    return cache


def until(what: str, holds: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + (60 if FIXED or sys.argv[1] in CORRECT else 2)
    while not (found := holds()):
        if time.monotonic() > deadline:
            if "--unchecked" in sys.argv:
                return None
            sys.exit(f"failed: {what}")
        time.sleep(0.05)
    return found


def awaited(test: Api, path: str, what: str, holds: Callable[[dict[str, Object]], Any]) -> None:
    """Waits with a single watch, which nothing may disturb, until a condition holds for a collection."""
    page = test("GET", path, params=OWN).json()
    items = {item["metadata"]["name"]: item for item in page["items"]}
    if holds(items):
        return
    for kind, item in test.events(path, resourceVersion=page["metadata"]["resourceVersion"], timeoutSeconds="60"):
        items[item["metadata"]["name"]] = item
        if kind == "DELETED":
            del items[item["metadata"]["name"]]
        if holds(items):
            return
    sys.exit(f"failed: {what}")


def named(name: str, **fields: Any) -> Object:
    return {"metadata": {"name": name}} | fields


def secret_names(test: Api) -> list[str]:
    return [one["metadata"]["name"] for one in test("GET", SECRETS).json()["items"]]


def stale_cache(api: Api) -> None:
    """Answers an order with a Secret's version. The bug: it reads the Secret from a cache that may lag behind.

    On Kubernetes: two watches have no common order. Flood the namespace with large Secrets, so that their watch falls
    behind, and then create the Secret and the order.
    """
    secrets = inform(api, SECRETS, lambda _: None)

    def answer(order: Object) -> None:
        secret = api("GET", f"{SECRETS}/key").json() if FIXED else secrets.get("key", named("", data={"v": ""}))
        if "data" not in order:
            api("PATCH", f"{MAPS}/order", {"data": secret["data"]})

    inform(api, MAPS, answer)


def check_stale_cache(test: Api) -> None:
    test("POST", SECRETS, named("key", data={"v": "MQ=="}))
    time.sleep(STEP_SECONDS)
    test("POST", MAPS, named("order"))
    until("the order has the key", lambda: test("GET", f"{MAPS}/order").json().get("data") == {"v": "MQ=="})


def missed_deletion(api: Api) -> None:
    """Keeps a Secret for each ConfigMap in its cache. The bug: only an event removes one from there, and a new list
    does not.

    On Kubernetes: cut the operator's network, delete the ConfigMap, restart kube-apiserver so that its watch cache
    forgets the event, and restore the network.
    """
    routes = inform(api, MAPS, lambda _: None, sees_gaps=FIXED)

    def run() -> None:
        while True:
            wanted, found = set(routes), set(secret_names(api))
            for name in wanted - found:
                api("POST", SECRETS, named(name))
            for name in found - wanted:
                api("DELETE", f"{SECRETS}/{name}")
            time.sleep(STEP_SECONDS)

    start(run)


def check_missed_deletion(test: Api) -> None:
    test("POST", MAPS, named("route"))
    until("the route exists", lambda: secret_names(test))
    test("DELETE", f"{MAPS}/route")
    until("the route is gone", lambda: not secret_names(test))


def lost_update(api: Api) -> None:
    """Enters each Secret into a register. The bug: it writes the register without the version that it read.

    On Kubernetes: create both Secrets with one `kubectl apply`, or give the register a slow admission webhook.
    """

    def enter(secret: Object) -> None:
        status = 409
        while status == 409:
            register = api("GET", f"{MAPS}/register").json()
            names = " ".join(sorted({*register["data"]["names"].split(), secret["metadata"]["name"]}))
            version = {"resourceVersion": register["metadata"]["resourceVersion"]} if FIXED else {}
            status = api("PATCH", f"{MAPS}/register", {"metadata": version, "data": {"names": names}}).status_code

    inform(api, SECRETS, enter)


def check_lost_update(test: Api) -> None:
    test("POST", MAPS, named("register", data={"names": ""}))
    for name in "ab":
        test("POST", SECRETS, named(name))
        time.sleep(STEP_SECONDS)
    # A late write has time to arrive.
    time.sleep(3 * STEP_SECONDS)
    until("both are in the register", lambda: test("GET", f"{MAPS}/register").json()["data"]["names"] == "a b")


def duplicate_creation(api: Api) -> None:
    """Creates a Secret for an order, and then marks that. The bug: the name is generated, so a repeated request
    creates a second Secret.

    On Kubernetes: kill kube-apiserver, or a load balancer before it, between the commit and the response.
    """
    once = threading.Lock()

    def create(order: Object) -> None:
        if "data" not in order and once.acquire(blocking=False):
            api("POST", SECRETS, {"metadata": {"name" if FIXED else "generateName": "for-order"}})
            api("PATCH", f"{MAPS}/order", {"data": {"state": "done"}})

    inform(api, MAPS, create)


def check_one_secret_for_an_order(test: Api) -> None:
    test("POST", MAPS, named("order"))
    until("the order is done", lambda: "data" in test("GET", f"{MAPS}/order").json())
    until("there is one Secret", lambda: len(secret_names(test)) == 1)


def stuck_finalizer(api: Api) -> None:
    """Cleans up after a terminating object, and removes its finalizer. The bug: it notes the object as done before its
    write has succeeded, so after a 409 it ignores all further events.

    On Kubernetes: run `kubectl label --overwrite` on the object in a loop while you delete it.
    """
    done: set[str] = set()
    one_at_a_time = threading.Lock()

    def release(item: Object) -> None:
        with one_at_a_time:
            if "deletionTimestamp" in item["metadata"] and item["metadata"]["uid"] not in done:
                response = api("PUT", f"{MAPS}/held", item | {"metadata": item["metadata"] | {"finalizers": []}})
                if response.ok or not FIXED:
                    done.add(item["metadata"]["uid"])

    inform(api, MAPS, release)


def check_stuck_finalizer(test: Api) -> None:
    test("POST", MAPS, {"metadata": {"name": "held", "finalizers": ["example.com/hold"]}})
    test("DELETE", f"{MAPS}/held")
    until("the object is gone", lambda: test("GET", f"{MAPS}/held").status_code == 404)


def unsafe_crash(api: Api) -> None:
    """Creates a Secret for an order. The bug: it marks the order first, so only its memory knows of the rest.

    On Kubernetes: give Secrets a slow admission webhook, and delete the operator's pod once the order is marked.
    """

    def create(order: Object) -> None:
        writes = [("PATCH", f"{MAPS}/order", {"data": {"state": "done"}}), ("POST", SECRETS, named("for-order"))]
        if "data" not in order:
            for write in reversed(writes) if FIXED else writes:
                api(*write)

    inform(api, MAPS, create)


def mismatched_hash(api: Api) -> None:
    """Creates a Secret with a random password, and notes the password's hash in the order. The bug: it notes the hash
    first, so after a crash the Secret gets another password.

    On Kubernetes: give Secrets a slow admission webhook, and delete the operator's pod once the order has its hash.
    """
    one_at_a_time = threading.Lock()

    def create(_: Object) -> None:
        with one_at_a_time:
            stored = stored_password(api)
            password = stored or os.urandom(12).hex()
            writes = []
            if "data" not in api("GET", f"{MAPS}/order").json():
                writes.append(("PATCH", f"{MAPS}/order", {"data": {"hash": sha256(password)}}))
            if not stored:
                writes.append(("POST", SECRETS, named("for-order", stringData={"password": password})))
            for write in reversed(writes) if FIXED else writes:
                api(*write)

    inform(api, MAPS, create)


def stored_password(api: Api) -> str:
    secret = api("GET", f"{SECRETS}/for-order")
    return base64.b64decode(secret.json()["data"]["password"]).decode() if secret.ok else ""


def sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def check_mismatched_hash(test: Api) -> None:
    def is_hash_right() -> bool:
        order: Object = test("GET", f"{MAPS}/order").json()
        return order.get("data") == {"hash": sha256(stored_password(test))}

    test("POST", MAPS, named("order"))
    until("the order has the password's hash", is_hash_right)


def every_event(api: Api, test: Api) -> None:
    """Keeps the double of a number in each ConfigMap. It has no cache and no queue, acts on every event, and after a
    409 just waits for the next one."""

    def act(item: Object) -> None:
        double = str(2 * int(item["data"]["number"]))
        if item["data"].get("double") != double:
            api("PUT", f"{MAPS}/{item['metadata']['name']}", item | {"data": item["data"] | {"double": double}})

    def run() -> None:
        version = ""
        while True:
            with suppress(requests.RequestException):
                if not version:
                    page = api("GET", MAPS, params=OWN).json()
                    for item in page["items"]:
                        act(item)
                    version = page["metadata"]["resourceVersion"]
                for kind, item in api.events(MAPS, resourceVersion=version):
                    if kind in ("ADDED", "MODIFIED"):
                        act(item)
                    version = "" if kind == "ERROR" else item["metadata"]["resourceVersion"]

    def are_doubled(maps: dict[str, Object]) -> bool:
        return all(one["data"].get("double") == str(2 * int(one["data"]["number"])) for one in maps.values())

    start(run)
    for number in "123":
        for name in "ab":
            body = named(name, apiVersion="v1", kind="ConfigMap", data={"number": number})
            test("PATCH", f"{MAPS}/{name}?fieldManager=test&force=true", body, "apply-patch+yaml").raise_for_status()
        awaited(test, MAPS, f"{number} is doubled", are_doubled)


def deployment_of(site: Object) -> Object:
    name, spec = site["metadata"]["name"], site["spec"]
    owner = {key: site[key] for key in ["apiVersion", "kind"]} | {"name": name, "uid": site["metadata"]["uid"]}
    pod = {"metadata": {"labels": {"site": name}}, "spec": {"containers": [{"name": "web", "image": spec["image"]}]}}
    return {
        "metadata": {"name": name, "ownerReferences": [owner | {"controller": True}]},
        "spec": {"replicas": spec["replicas"], "selector": {"matchLabels": {"site": name}}, "template": pod},
    }


def is_ready(pod: Object) -> bool:
    conditions = {one["type"]: one["status"] for one in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def work_queue(api: Api, test: Api) -> None:
    """Runs a Deployment for each Site, and reports the images of its ready pods. As in controller-runtime, informers
    fill caches and a queue, and a worker reads only the caches and retries what fails."""
    work: queue.SimpleQueue[str] = queue.SimpleQueue()

    def reconcile(name: str) -> None:
        if (site := sites.get(name)) is None:
            return
        desired, found = deployment_of(site), deployments.get(name)
        if found is None:
            api("POST", DEPLOYMENTS, desired).raise_for_status()
        elif site["spec"] != {"replicas": found["spec"]["replicas"], "image": image_of(found["spec"]["template"])}:
            api("PUT", f"{DEPLOYMENTS}/{name}", found | {"spec": desired["spec"]}).raise_for_status()
        own = [pod for pod in pods.copy().values() if pod["metadata"]["labels"]["site"] == name]
        status = {"ready": sorted(image_of(pod) for pod in own if is_ready(pod))}
        if site.get("status") != status:
            api("PUT", f"{SITES}/{name}/status", site | {"status": status}).raise_for_status()

    def image_of(pod: Object) -> str:
        return str(pod["spec"]["containers"][0]["image"])

    def run() -> None:
        while True:
            try:
                names = [work.get(timeout=0.5)]
            except queue.Empty:
                # A resync: these informers do not report deletions.
                names = list(sites)
            for name in names:
                try:
                    reconcile(name)
                except requests.RequestException:
                    start(retry, name)

    def retry(name: str) -> None:
        time.sleep(STEP_SECONDS)
        work.put(name)

    def check(replicas: int, image: str) -> None:
        ready = [image] * replicas
        awaited(
            test, PODS, "the pods run", lambda now: [is_ready(one) and image_of(one) for one in now.values()] == ready
        )
        awaited(test, SITES, "the Site is ready", lambda now: now["shop"].get("status") == {"ready": ready})

    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}
    spec = {"group": "example.com", "scope": "Namespaced", "names": {"plural": "sites", "kind": "Site"}}
    crd = named("sites.example.com", spec=spec | {"versions": [version]})
    test("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", crd).raise_for_status()
    sites = inform(api, SITES, lambda site: work.put(site["metadata"]["name"]))
    deployments = inform(api, DEPLOYMENTS, lambda deployment: work.put(deployment["metadata"]["name"]))
    pods = inform(api, PODS, lambda pod: work.put(pod["metadata"]["labels"]["site"]))
    start(run)
    site = named("shop", apiVersion="example.com/v1", kind="Site", spec={"replicas": 1, "image": "shop:1"})
    test("POST", SITES, site).raise_for_status()
    check(1, "shop:1")
    test("PATCH", f"{SITES}/shop", {"spec": {"replicas": 2, "image": "shop:2"}}).raise_for_status()
    check(2, "shop:2")
    test("DELETE", f"{SITES}/shop").raise_for_status()
    awaited(test, PODS, "the pods are gone", lambda now: not now)


def polling_finalizer(api: Api, test: Api) -> None:
    """Mirrors each ConfigMap into a Secret with server-side apply, and deletes the Secret under a finalizer. It has no
    watch: it polls, and leaves what fails to the next round."""
    finalizer = "example.com/mirror"

    def encoded(data: dict[str, str]) -> dict[str, str]:
        return {key: base64.b64encode(value.encode()).decode() for key, value in data.items()}

    def set_finalizers(metadata: Object, finalizers: list[str]) -> None:
        patch = {"metadata": {"resourceVersion": metadata["resourceVersion"], "finalizers": finalizers}}
        api("PATCH", f"{MAPS}/{metadata['name']}", patch)

    def reconcile(item: Object) -> None:
        metadata, finalizers = item["metadata"], item["metadata"].get("finalizers", [])
        path = f"{SECRETS}/{metadata['name']}"
        if "deletionTimestamp" in metadata:
            if finalizer in finalizers and api("DELETE", path).status_code in (200, 404):
                set_finalizers(metadata, [other for other in finalizers if other != finalizer])
        elif finalizer not in finalizers:
            set_finalizers(metadata, [*finalizers, finalizer])
        elif api("GET", path).json().get("data") != encoded(item["data"]):
            secret = named(metadata["name"], apiVersion="v1", kind="Secret", data=encoded(item["data"]))
            api("PATCH", f"{path}?fieldManager=mirror&force=true", secret, "apply-patch+yaml")

    def run() -> None:
        while True:
            with suppress(requests.RequestException):
                for item in api("GET", MAPS, params=OWN).json()["items"]:
                    reconcile(item)
            time.sleep(0.05)

    def check(text: str) -> None:
        mirrors = [encoded({"text": text})] * 2
        awaited(test, SECRETS, f"{text} is mirrored", lambda now: [one["data"] for one in now.values()] == mirrors)

    start(run)
    for name in "ab":
        test("POST", MAPS, named(name, data={"text": "one"})).raise_for_status()
    check("one")
    for name in "ab":
        test("PATCH", f"{MAPS}/{name}", {"data": {"text": "two"}}).raise_for_status()
    check("two")
    test("DELETE", MAPS, params=OWN).raise_for_status()
    awaited(test, MAPS, "the ConfigMaps are gone", lambda now: not now)
    if test("GET", SECRETS).json()["items"]:
        sys.exit("failed: the Secrets go before their ConfigMaps")


BUGGY = {
    "stale-cache": (stale_cache, check_stale_cache),
    "missed-deletion": (missed_deletion, check_missed_deletion),
    "lost-update": (lost_update, check_lost_update),
    "duplicate-creation": (duplicate_creation, check_one_secret_for_an_order),
    "stuck-finalizer": (stuck_finalizer, check_stuck_finalizer),
    "unsafe-crash": (unsafe_crash, check_one_secret_for_an_order),
    "mismatched-hash": (mismatched_hash, check_mismatched_hash),
}
CORRECT = {"every-event": every_event, "work-queue": work_queue, "polling-finalizer": polling_finalizer}


def main(name: str) -> None:
    api = Api(os.environ["KUBECONFIG"], retried=(429, 500, 503))
    test = Api(os.environ["MECHI_OBSERVER_KUBECONFIG"], tries=1)
    if name in CORRECT:
        return CORRECT[name](api, test)
    operator, check = BUGGY[name]
    if "--test" not in sys.argv:
        operator(api)
    if "--operator" in sys.argv:
        threading.Event().wait()
    return check(test)


if __name__ == "__main__":
    main(sys.argv[1])
