"""A cluster with a past: TLS, users, backups, leases, quota rules, compacted history, and restarted members."""

import base64
import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import kubernetes_schema
from conftest import NO_ELECTIONS, PROGRAMS, READY, WAIT_SECONDS, Process, mechictl, post, reserve_port, start_member

NAMES = ["m1", "m2", "m3"]
PODS = 450
SCALED = "/registry/deployments/shop/web"
LONG = "/registry/apiextensions.k8s.io/customresourcedefinitions/certificaterequests.cert-manager.io"


def pair(key: bytes, value: bytes) -> dict[str, str]:
    return {"key": base64.b64encode(key).decode(), "value": base64.b64encode(value).decode()}


def put(port: int, pairs: dict[bytes, bytes], **options: Any) -> None:
    operations = [{"request_put": pair(*item)} for item in pairs.items()]
    for at in range(0, len(operations), 128):
        assert post(port, "kv/txn", json.dumps({"success": operations[at : at + 128]}), **options).json()["succeeded"]


def deployment(replicas: int, managers: list[str]) -> bytes:
    """Each manager owns many fields, as after `kubectl apply` and `kubectl scale`."""
    fields = {"f:spec": {f"f:field{n}": {} for n in range(40)}}
    managed = [{"manager": manager, "operation": "Update", "fieldsV1": fields} for manager in managers]
    labels = {f"label-{n}": "value" for n in range(30)}
    metadata = {"name": "web", "namespace": "shop", "labels": labels, "managedFields": managed}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}}
    return json.dumps({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec}).encode()


class LivedIn:
    def __init__(self, home: Path, stack: ExitStack) -> None:
        self.home, self.stack = home, stack
        self.ports = {name: reserve_port() for name in NAMES}
        self.peers = {name: f"http://127.0.0.1:{reserve_port()}" for name in NAMES}
        self.members: dict[str, Process] = {}
        own = home / "certs/clients/root"
        self.root = [f"--cacert={own}/members-ca.crt", f"--cert={own}/client.crt", f"--key={own}/client.key"]

    def start(self, *names: str, checks_clients: bool = True) -> None:
        own, cluster = "certs/members/m", ",".join(map("=".join, self.peers.items()))
        for name in names:
            flags = f"""--name={name} --initial-cluster={cluster} --listen-peer-urls={self.peers[name]}
                --initial-advertise-peer-urls={self.peers[name]} --cert-file={own}/server.crt
                --key-file={own}/server.key --backup-to={self.home}/backups --backup-interval=200ms"""
            flags += f" --trusted-ca-file={own}/clients-ca.crt --client-cert-auth" if checks_clients else ""
            member = start_member(self.home, self.ports[name], *flags.split(), *NO_ELECTIONS, scheme="https")
            self.members[name] = self.stack.enter_context(member)
        for name in names:
            self.members[name].says(READY)

    def ctl(self, line: str, value: bytes = b"", at: str = "m1") -> str:
        return mechictl(self.ports[at], *self.root, *line.split(), value=value)

    def leader(self) -> str | None:
        statuses = {name: json.loads(self.ctl("endpoint status -w json", at=name))[0]["Status"] for name in NAMES}
        return next((name for name, it in statuses.items() if it.get("leader") == it["header"]["member_id"]), None)

    def age(self) -> None:
        samples = kubernetes_schema.module("api") / "testdata/HEAD"
        pod, secret = [(samples / f"core.v1.{kind}.pb").read_bytes() for kind in ("Pod", "Secret")]
        pairs = {b"/registry/pods/shop/web-%03d" % n: b"{}" for n in range(PODS)}
        pairs |= {b"/registry/pods/kube-system/coredns": pod, b"/registry/secrets/shop/db": secret}
        pairs |= {SCALED.encode(): deployment(1, ["helm"]), LONG.encode(): b"{}", b"/app/config": b"at rest"}
        put(self.ports["m1"], pairs, cert=None, verify=str(self.home / "certs/clients/root/members-ca.crt"))
        self.ctl(f"put {SCALED}", deployment(2, ["helm"]))
        self.ctl("del /registry/pods/shop/web-000")
        self.lease = self.ctl("lease grant 7200").split()[1]
        self.ctl(f"put /service/db/leader db-1 --lease={self.lease}")
        self.ctl("lease grant 3600")
        for line in ["/registry/*/ --keys=500", "/app/ --bytes=1MiB --write-rate=64KiB", "/unused/*/ --keys=1"]:
            self.ctl(f"quota set {line}")
        self.ctl(f"compaction --physical {json.loads(self.ctl('put /app/last v -w json'))['header']['revision']}")
        for line in ["user add root --no-password", "user add app:app", "auth enable"]:
            self.ctl(line)


@contextmanager
def lived_in(home: Path) -> Iterator[LivedIn]:
    for line in ["init", "add-member m --hosts 127.0.0.1", "add-client root"]:
        words = [PROGRAMS / "mechi", "certs", *line.split()]
        subprocess.run(words, cwd=home, check=True, capture_output=True, timeout=WAIT_SECONDS)
    (home / "backups").mkdir()
    with ExitStack() as stack:
        cluster = LivedIn(home, stack)
        cluster.start(*NAMES, checks_clients=False)
        cluster.age()
        for member in cluster.members.values():
            member.stop()
        cluster.start(*NAMES)
        yield cluster
