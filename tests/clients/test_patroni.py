"""Patroni keeps its leader in Mechi, with TLS and a password, and PostgreSQL fails over."""

import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psycopg

from conftest import ORACLES, Process, Secured, eventually, reserve_port


@contextmanager
def patroni(name: str, home: Path, store: Secured, *more_ports: int) -> Iterator[int]:
    """Runs Patroni and yields the port of its PostgreSQL. In the end both are killed, as by a power cut."""
    port, api = reserve_port(), f"127.0.0.1:{reserve_port()}"
    tls = {"protocol": "https", "cacert": store.ca, "cert": store.cert, "key": store.key}
    hosts = [f"127.0.0.1:{member}" for member in [store.port, *more_ports]]
    config = {
        "namespace": "/app/",
        "scope": "db",
        "name": name,
        "etcd3": {"hosts": hosts, "username": "app", "password": "secret", **tls},
        "restapi": {"listen": api, "connect_address": api},
        "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 8}, "initdb": ["no-sync"]},
        "watchdog": {"mode": "off"},
        "postgresql": {
            "listen": f"127.0.0.1:{port}",
            "connect_address": f"127.0.0.1:{port}",
            "data_dir": str(home / name),
            "bin_dir": str(ORACLES / "postgresql/bin"),
            "pgpass": str(home / f"{name}.pgpass"),
            "basebackup": [{"checkpoint": "fast"}],
            "parameters": {"unix_socket_directories": ""},
            "authentication": {user: {"username": user, "password": user} for user in ["superuser", "replication"]},
        },
    }
    (home / f"{name}.yml").write_text(json.dumps(config))
    # PostgreSQL refuses to run as root. The namespace of process ids ends it together with Patroni.
    alone = ["unshare", "--map-user=nobody", "--pid", "--mount-proc", "--kill-child"]
    with Process([*alone, sys.executable, "-m", "patroni", f"{name}.yml"], cwd=home):
        yield port


def ask(port: int, query: str) -> object:
    """The first value of the result; None while the server cannot answer."""
    address = f"postgresql://superuser:superuser@127.0.0.1:{port}/postgres"
    with suppress(psycopg.Error), psycopg.connect(address, autocommit=True) as connection:
        return connection.execute(query).fetchall()[0][0]
    return None


def test_the_replica_takes_over_when_the_primary_is_killed(secured: Secured, tmp_path: Path) -> None:
    with ExitStack() as survivors:
        with patroni("first", tmp_path, secured) as first:
            eventually("the first one leads", lambda: ask(first, "SELECT 1; CREATE TABLE t AS SELECT 7 AS n"))
            second = survivors.enter_context(patroni("second", tmp_path, secured))
            eventually("the second one follows", lambda: ask(second, "SELECT pg_is_in_recovery() FROM t"))
        eventually("the second one takes writes", lambda: ask(second, "UPDATE t SET n = n + 1 RETURNING n") == 8)
