"""Five operators, each with a typical bug and its test. All pass without faults. Needs the package requests.

mechi-control test --nodes 0 --seeds 200 -- python3 operators.py lost-update
mechi-control test --nodes 0 --seeds 200 -- python3 operators.py lost-update --fixed
"""

import base64
import json
import os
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
FIXED = "--fixed" in sys.argv
# Longer than a request takes, and shorter than a fault's delay.
STEP_SECONDS = 0.12


class Api:
    """A client that sends a request again if its connection breaks."""

    def __init__(self, kubeconfig: str) -> None:
        config = json.loads(Path(kubeconfig).read_text())
        cluster, self.token = config["clusters"][0]["cluster"], config["users"][0]["user"]["token"]
        self.server, self.authority = cluster["server"], Path(kubeconfig + ".crt")
        self.authority.write_bytes(base64.b64decode(cluster["certificate-authority-data"]))

    def __call__(self, method: str, path: str, body: Any = None, media: str = "", **options: Any) -> requests.Response:
        media = media or ("merge-patch+json" if method == "PATCH" else "json")
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{media}"}
        options = {"json": body, "headers": headers, "verify": str(self.authority), "timeout": 120} | options
        for _ in range(20):
            with suppress(requests.ConnectionError):
                return requests.request(method, self.server + path, **options)
        raise ConnectionError(self.server)

    def events(self, path: str, **query: str) -> Iterator[tuple[str, Object]]:
        lines = self("GET", path, params={"watch": "1"} | query, stream=True).iter_lines(chunk_size=None)
        return ((event["type"], event["object"]) for event in map(json.loads, lines))


def inform(api: Api, path: str, changed: Callable[[Object], Any], sees_gaps: bool = True) -> dict[str, Object]:
    """Returns a cache that a thread keeps up to date. Without `sees_gaps` only events remove objects from it."""
    cache: dict[str, Object] = {}
    listed = threading.Event()

    def put(item: Object) -> None:
        cache[item["metadata"]["name"]] = item
        threading.Thread(target=changed, args=[item], daemon=True).start()

    def list_and_watch() -> None:
        page = api("GET", path).json()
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

    threading.Thread(target=run, daemon=True).start()
    listed.wait()
    return cache


def until(what: str, holds: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + (60 if FIXED else 2)
    while not (found := holds()):
        if time.monotonic() > deadline:
            sys.exit(f"failed: {what}")
        time.sleep(0.02)
    return found


def named(name: str, **fields: Any) -> Object:
    return {"metadata": {"name": name}} | fields


def stale_cache(api: Api, test: Api) -> None:
    """Answers an order with a Secret's version. The bug: it reads the Secret from a cache that may lag behind."""
    secrets = inform(api, SECRETS, lambda _: None)

    def answer(order: Object) -> None:
        secret = api("GET", f"{SECRETS}/key").json() if FIXED else secrets.get("key", named("", data={"v": ""}))
        if "data" not in order:
            api("PATCH", f"{MAPS}/order", {"data": secret["data"]})

    inform(api, MAPS, answer)
    test("POST", SECRETS, named("key", data={"v": "MQ=="}))
    time.sleep(STEP_SECONDS)
    test("POST", MAPS, named("order"))
    until("the order has the key", lambda: test("GET", f"{MAPS}/order").json().get("data") == {"v": "MQ=="})


def missed_deletion(api: Api, test: Api) -> None:
    """Keeps a route for each ConfigMap. The bug: only an event removes a route, and a new list does not."""
    routes = inform(api, MAPS, lambda _: None, sees_gaps=FIXED)
    test("POST", MAPS, named("route"))
    until("the route exists", lambda: "route" in routes)
    test("DELETE", f"{MAPS}/route")
    until("the route is gone", lambda: "route" not in routes)


def lost_update(api: Api, test: Api) -> None:
    """Enters each Secret into a register. The bug: it writes the register without the version that it read."""

    def enter(secret: Object) -> None:
        status = 409
        while status == 409:
            register = api("GET", f"{MAPS}/register").json()
            names = " ".join(sorted({*register["data"]["names"].split(), secret["metadata"]["name"]}))
            version = {"resourceVersion": register["metadata"]["resourceVersion"]} if FIXED else {}
            status = api("PATCH", f"{MAPS}/register", {"metadata": version, "data": {"names": names}}).status_code
        entered.add(secret["metadata"]["name"])

    entered: set[str] = set()
    test("POST", MAPS, named("register", data={"names": ""}))
    inform(api, SECRETS, enter)
    for name in "ab":
        test("POST", SECRETS, named(name))
        time.sleep(STEP_SECONDS)
    until("both were entered", lambda: len(entered) == 2)
    until("both are in the register", lambda: test("GET", f"{MAPS}/register").json()["data"]["names"] == "a b")


def duplicate_creation(api: Api, test: Api) -> None:
    """Creates a Secret for an order. The bug: the name is generated, so a repeated request creates a second one."""
    once, done = threading.Lock(), threading.Event()

    def create(_: Object) -> None:
        if once.acquire(blocking=False):
            api("POST", SECRETS, {"metadata": {"name" if FIXED else "generateName": "for-order"}})
            done.set()

    inform(api, MAPS, create)
    test("POST", MAPS, named("order"))
    until("there is one Secret", lambda: done.is_set() and len(test("GET", SECRETS).json()["items"]) == 1)


def stuck_finalizer(api: Api, test: Api) -> None:
    """Removes its finalizer from a terminating object. The bug: it does not try again after a conflict."""

    def release(item: Object) -> None:
        while "deletionTimestamp" in item["metadata"]:
            if api("PUT", f"{MAPS}/held", item | {"metadata": item["metadata"] | {"finalizers": []}}).ok or not FIXED:
                return
            item = api("GET", f"{MAPS}/held").json()

    inform(api, MAPS, release)
    test("POST", MAPS, {"metadata": {"name": "held", "finalizers": ["example.com/hold"]}})
    test("DELETE", f"{MAPS}/held")
    until("the object is gone", lambda: test("GET", f"{MAPS}/held").status_code == 404)


OPERATORS = {
    operator.__name__.replace("_", "-"): operator
    for operator in [stale_cache, missed_deletion, lost_update, duplicate_creation, stuck_finalizer]
}

if __name__ == "__main__":
    OPERATORS[sys.argv[1]](Api(os.environ["KUBECONFIG"]), Api(os.environ["MECHI_OBSERVER_KUBECONFIG"]))
