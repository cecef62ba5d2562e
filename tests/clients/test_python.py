"""The Python clients etcd3 (gRPC) and etcd3gw (JSON), with TLS and authentication."""

import os
import subprocess
import sys
from pathlib import Path

import etcd3
import etcd3gw
import grpc
import pytest

from conftest import ORACLES, PROGRAMS, WAIT_SECONDS, Secured


def test_etcd3_works_within_its_role(secured: Secured) -> None:
    client = etcd3.client(
        "127.0.0.1", secured.port, secured.ca, secured.key, secured.cert, WAIT_SECONDS, "app", "secret"
    )
    events, cancel = client.watch_prefix("/app/")
    lease = client.lease(600)
    client.put("/app/a", "1", lease)
    assert next(events).value == b"1"
    cancel()
    assert lease.keys == [b"/app/a"] and lease.refresh()[0].TTL == 600
    assert client.replace("/app/a", "1", "2") and not client.replace("/app/a", "1", "3")
    with pytest.raises(grpc.RpcError, match="permission denied"):
        client.get("/other")


def test_the_tls_and_login_tests_of_etcd3_pass(tmp_path: Path) -> None:
    """They expect a member on port 2379, so they get a network namespace of their own."""
    script = f"""ip link set lo up; {PROGRAMS}/mechi --data-dir={tmp_path} --log-level=error &
        etcdctl --command-timeout=60s get a && {sys.executable} -m pytest -q -k 'secure or pwd or token'"""
    subprocess.run(
        ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", "sh", "-c", script],
        cwd=ORACLES / "python/etcd3-0.12.0",
        env={"PATH": f"{ORACLES}/etcd-3.5.1:{os.environ['PATH']}", "PYTHONPATH": "etcd3"},
        timeout=WAIT_SECONDS,
        check=True,
    )


def test_etcd3gw_reads_writes_watches_and_leases(secured: Secured) -> None:
    client = etcd3gw.client("127.0.0.1", secured.port, secured.ca, secured.key, secured.cert, WAIT_SECONDS, "https")
    client.session.trust_env = False
    login = client.post(client.get_url("/auth/authenticate"), json={"name": "root", "password": "root"})
    client.session.headers["Authorization"] = login["token"]
    events, cancel = client.watch_prefix("/app/")
    lease = client.lease(600)
    assert client.create("/app/a", "1", lease) and not client.create("/app/a", "2")
    assert next(events)["kv"]["value"] == b"1"
    cancel()
    assert lease.keys() == [b"/app/a"] and lease.refresh() == 600
    with client.lock("one"):
        assert not client.lock("one").acquire()
    assert lease.revoke() and client.get_prefix("/app/") == []
