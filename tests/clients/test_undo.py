"""`mechictl undo` and `mechictl history --prefix`, against Mechi and etcd. MECHI_UNDO_KEYS sizes one test."""

import json
import os
import pty
import random
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from conftest import MECHI, ORACLES, PROGRAMS, WAIT_SECONDS, Process, eventually, fixed, mechictl, post, running, scaled

SERVERS = {
    "mechi": MECHI,
    "etcd-3.5": ORACLES / "etcd-3.5.1/etcd",
    "etcd-3.7": ORACLES / "etcd-3.7.5/etcd",
}
# Above 10,000 changes, the server walks the keys to measure a list at an old revision.
KEYS = int(os.environ.get("MECHI_UNDO_KEYS", fixed(11_000, 200_000)))
PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}


def coded(data: bytes) -> str:
    return b64encode(data).decode()


@dataclass
class Store:
    port: int

    def call(self, path: str, **fields: Any) -> Any:
        answer = post(self.port, path, json.dumps(fields))
        assert answer.status_code == 200, answer.text
        return answer.json()

    def put(self, pairs: dict[bytes, bytes], lease: int = 0) -> int:
        """Writes them in one transaction, and returns its revision."""
        puts = [{"key": coded(key), "value": coded(value), "lease": lease} for key, value in pairs.items()]
        if len(puts) == 1:
            return int(self.call("kv/put", **puts[0])["header"]["revision"])
        return int(self.call("kv/txn", success=[{"request_put": put} for put in puts])["header"]["revision"])

    def fill(self, count: int) -> int:
        parts = (range(first, min(first + 125, count)) for first in range(0, count, 125))
        return max(self.put({b"/a/%07d" % n: b"%0100d" % n for n in part}) for part in parts)

    def all(self) -> dict[bytes, tuple[bytes, int]]:
        found = self.call("kv/range", key="AA==", range_end="AA==").get("kvs", [])
        return {b64decode(kv["key"]): (b64decode(kv.get("value", "")), int(kv.get("lease", 0))) for kv in found}

    def revision(self) -> int:
        return int(self.call("kv/range", key="AA==")["header"]["revision"])

    def ctl(self, line: str) -> str:
        return mechictl(self.port, *line.split(" "))

    def line(self, words: str) -> list[Any]:
        return [PROGRAMS / "mechictl", f"--endpoints=127.0.0.1:{self.port}", "--command-timeout=60s", *words.split(" ")]

    def history(self, words: str) -> tuple[list[Any], str]:
        """The rows, and what is said about them."""
        ran = subprocess.run(self.line(f"history -w json {words}"), capture_output=True, text=True)
        assert ran.returncode == 0, ran.stderr
        return json.loads(ran.stdout), ran.stderr

    def undo(self, words: str, code: int = 0) -> str:
        ran = subprocess.run(
            self.line(f"undo {words} --values"), stdin=subprocess.DEVNULL, timeout=WAIT_SECONDS, **PIPES
        )
        assert ran.returncode == code, ran.stdout
        return ran.stdout

    def asked(self, words: str, meanwhile: Callable[[], Any], answer: bytes, code: int) -> str:
        """Runs an undo on a terminal, and calls `meanwhile` while it waits for the answer."""
        keyboard, terminal = pty.openpty()
        with Process(self.line(f"undo {words}"), stdin=terminal, **PIPES) as undo:
            said = ""
            try:
                while "[y/N]" not in said:
                    line = undo.stdout.readline()
                    assert line, said
                    said += line
                meanwhile()
            finally:
                os.write(keyboard, answer)
            said += undo.stdout.read()
            undo.wait(WAIT_SECONDS)
        os.close(keyboard)
        os.close(terminal)
        assert undo.returncode == code, said
        return said


@contextmanager
def started(home: Path, *flags: str, server: str = "mechi") -> Iterator[Store]:
    with running(home, "--unsafe-no-fsync", "--enable-grpc-gateway", *flags, program=SERVERS[server]) as port:
        yield Store(port)


@pytest.fixture(autouse=True)
def plans(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of unfinished undos."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "mechi/undo"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with started(tmp_path) as store:
        yield store


@pytest.fixture(params=SERVERS)
def any_store(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Store]:
    with started(tmp_path, "--max-txn-ops=20", "--max-request-bytes=100000", server=request.param) as store:
        yield store


@contextmanager
def proxied(store: Store, at_fault: Callable[[], Any], after: int = 30_000) -> Iterator[Store]:
    """Passes connections on. Once, `after` bytes of requests, it withholds responses, calls `at_fault`, and closes."""
    faults = threading.Semaphore()

    def cut(source: socket.socket) -> None:
        at_fault()
        # The client may have left meanwhile.
        with suppress(OSError):
            source.shutdown(socket.SHUT_RDWR)

    def copy(source: socket.socket, target: socket.socket, muted: threading.Event, counts: bool) -> None:
        sent = 0
        with suppress(OSError), source, target:
            while data := source.recv(1 << 16):
                sent += len(data)
                if counts and sent > after and faults.acquire(blocking=False):
                    muted.set()
                    threading.Thread(target=cut, args=[source]).start()
                if counts or not muted.is_set():
                    target.sendall(data)

    def accept(listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                client, muted = listener.accept()[0], threading.Event()
                server = socket.create_connection(("127.0.0.1", store.port))
                for end in [client, server]:
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for ends in [(client, server, muted, True), (server, client, muted, False)]:
                    threading.Thread(target=copy, args=ends, daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, args=[listener], daemon=True).start()
        yield Store(listener.getsockname()[1])


def test_deleted_changed_and_created_keys_get_their_old_state_and_others_stay(any_store):
    store = any_store
    store.call("lease/grant", ID=7, TTL=3600)
    store.put({b"/a/\xff\x1b[2J": b"\0\x1b[2J", b"/a/empty": b"", b"/a/same": b"1", b"/a/secrets/s": b"hunter2"})
    store.put({b"/a/leased": b"1"}, lease=7)
    for n in range(60):
        good = store.put({b"/a/gone/%d" % n: b"x" * n * 300})
    before = store.all()
    store.ctl("del --prefix /a/")
    store.put({b"/a/same": b"1", b"/a/new": b"2", b"/a/leased": b"1", b"/a/secrets/s": b"hunter3", b"/a0": b"other"})
    rows = [line.split(maxsplit=3) for line in store.ctl("history --prefix /a/ --limit=2").splitlines()[1:]]
    assert [(int(row[0]), row[3].split(":")[0]) for row in rows] == [
        (good + 1, "deleted 65 keys"),
        (good + 2, "put 4 keys"),
    ]
    shown = store.undo(f"--prefix /a/ --to {good} --dry-run")
    assert store.revision() == good + 2
    assert "62 keys to restore, 2 to revert, 1 to delete" in shown
    assert r'restore  "/a/\xff\x1b[2J"  "\x00\x1b[2J"' in shown and "\x1b" not in shown and "hunter" not in shown
    lines = [json.loads(line) for line in store.undo(f"--prefix=/a/ --to={good} --yes -w json").splitlines()]
    assert {"action": "delete", "key": coded(b"/a/new"), "mod_revision": good + 2} in lines
    assert lines[-1] == {"outcome": {"finished": True, "undone": 65, "left": 0, "revision": store.revision()}}
    assert store.all() == before | {b"/a0": (b"other", 0)}
    assert "Nothing to undo" in store.undo(f"/a/ --prefix --to {good} --yes")
    assert "add --prefix" in store.undo(f"/a/ --to {good} --yes", 1)
    assert "the prefix /aa/ matches no key" in store.undo(f"/aa/ --prefix --to {good} --yes", 1)
    good = store.revision()
    store.ctl("put /a/same changed")
    assert f"no key of revision {good} is missing" in store.undo(f"/a/ --prefix --to {good} --only-deleted --yes")


def test_a_value_that_just_fits_into_a_put_is_restored(any_store):
    store = any_store
    for size in range(100_000, 99_900, -1):
        if post(store.port, "kv/put", json.dumps({"key": coded(b"/a/k"), "value": coded(b"v" * size)})).ok:
            break
    before, good = store.all(), store.revision()
    store.ctl("del /a/k")
    store.undo(f"/a/k --to {good} --yes")
    assert len(before) == 1 and store.all() == before


def test_changes_during_the_question_are_left_and_a_compaction_does_no_harm(store):
    store.call("lease/grant", ID=7, TTL=3600)
    store.put({b"/a/leased": b"1"}, lease=7)
    good = store.fill(200)
    before = store.all()
    store.ctl("del --prefix /a/")
    assert "Nothing was changed" in store.asked(f"--prefix /a/ --to {good}", list, b"\n", 1)
    assert store.all() == {}

    def meanwhile():
        store.ctl("lease revoke 7")
        store.ctl(f"compaction --physical {store.put({b'/a/0000077': b'theirs'})}")

    said = store.asked(f"--prefix /a/ --to {good}", meanwhile, b"y\n", 6)
    assert "and 151 more" in said and "199 keys undone, 2 left" in said
    assert "/a/0000077  it was changed meanwhile" in said and "/a/leased  its lease is gone" in said
    del before[b"/a/leased"]
    assert store.all() == before | {b"/a/0000077": (b"theirs", 0)}


def test_options_choose_what_is_undone(store):
    store.call("lease/grant", ID=7, TTL=3600)
    store.put({b"leased": b"1"}, lease=7)
    good = store.put({b"changed": b"1", b"deleted": b"1"})
    store.ctl("lease revoke 7")
    store.ctl("del deleted")
    store.put({b"changed": b"2", b"created": b"2"})
    assert "leased  its lease is gone" in store.undo(f"--all --to {good} --only-deleted --yes", 6)
    assert store.all() == {b"changed": (b"2", 0), b"created": (b"2", 0), b"deleted": (b"1", 0)}
    store.undo(f"--all --to {good} --without-leases --yes")
    assert store.all() == dict.fromkeys([b"changed", b"deleted", b"leased"], (b"1", 0))


def test_a_time_means_the_state_after_the_last_change_before_it(store):
    def stamped():
        return "unknown" not in store.ctl("put /a/k 0") + store.ctl("history /a/k").splitlines()[-1].split()[1]

    eventually("the feature level has risen", stamped)
    for value in [b"1", b"2"]:
        time.sleep(0.01)
        last = store.put({b"/a/k": value})
    first = json.loads(store.ctl("history --prefix=/a/ -w json"))[-2]
    assert (first["revision"], first["puts"], first["key"]) == (last - 1, 1, coded(b"/a/k"))
    assert '"2" -> "1"' in store.undo(f"--prefix /a/ --to {first['time']} --dry-run")
    assert "matches no key" in store.undo(f"--prefix /b/ --to {first['time']} --dry-run", 1)
    store.ctl(f"compaction {store.put({b'/b/k': b'1'})}")
    time.sleep(0.01)
    after = datetime.now(UTC).isoformat()
    time.sleep(0.01)
    store.ctl("del /a/k")
    for compacted in [first["time"], "2h"]:
        assert "is compacted" in store.undo(f"--prefix /a/ --to {compacted} --yes", 1)
    store.undo(f"--prefix /a/ --to {after} --yes")
    assert store.all()[b"/a/k"] == (b"2", 0)


def test_a_time_just_before_a_deletion_undoes_it(store):
    eventually("changes have times", lambda: "unknown" not in store.ctl("put k 0") + store.ctl("history k").split()[-5])
    for _ in range(10):
        store.put({b"k": b"1"})
        noted = datetime.now(UTC).isoformat()
        time.sleep(0.001)
        store.call("kv/deleterange", key=coded(b"k"))
        assert "1 keys undone" in store.undo(f"k --to {noted} --yes")


def test_bad_requests_are_refused_and_change_nothing(store):
    store.put({b"/a/k": b"1"})
    store.put({b"/a/k": b"2"})
    store.ctl(f"compaction {store.put({b'/a/k': b'3'})}")
    for words, code, text in [
        ("--prefix /a/ --to 4", 128, "no terminal"),
        ("--prefix  --to 4 --yes", 128, "the prefix is empty"),
        ("--prefix --to 4 --yes", 128, "the prefix is empty"),
        ("--to 4 --yes", 128, "needs --prefix"),
        ("--all --yes", 128, "needs --to"),
        ("--prefix /registry/ --yes", 128, "needs --to"),
        ("--prefix / --yes", 128, "needs --to"),
        ("--prefix /a/ --yes", 1, "no deletion of these keys"),
        ("--namespace shop --yes", 1, "no deletion of the namespace shop"),
        ("--prefix /a/ --to= --yes", 128, "--to is empty"),
        ("--prefix /a/ --to 4 --namespace= --yes", 128, "--namespace is empty"),
        ("--namespace a/b --yes", 128, "has no slash"),
        ("--prefix /a/ --to 0 --yes", 128, "is no revision"),
        ("--prefix /a/ --to 2020-01-01T10:00:00 --yes", 128, "no time zone"),
        ("--prefix /a/ --to 2999-01-01T10:00:00Z --yes", 128, "in the future"),
        ("--prefix /a/ --to 5 --yes", 1, "in the future"),
        ("--prefix /a/ --to 2 --yes", 1, "revision 2 is compacted"),
        ("--prefix /a/ --from /nothing.db --yes", 1, "/nothing.db"),
    ]:
        assert text in store.undo(words, code), words
    assert store.revision() == 4


def test_a_user_needs_to_read_and_write_the_whole_prefix(store):
    good = store.put({b"/a/k": b"1", b"/b/k": b"1"})
    for line in ["user add root:root", "user add app:app", "role add app", "user grant-role app app"]:
        store.ctl(line)
    store.ctl("role grant-permission app readwrite /a/ --prefix")
    store.ctl("role grant-permission app read /b/ --prefix")
    store.ctl("auth enable")
    store.ctl("--user=root:root del --prefix /")
    for prefix in ["/", "/b/"]:
        assert "permission denied" in store.undo(f"--user=app:app --prefix {prefix} --to {good} --yes", 1)
    with pytest.raises(subprocess.CalledProcessError):
        store.ctl("--user=app:app history --prefix /")
    store.undo(f"--user=app:app --prefix /a/ --to {good} --yes")
    rows = json.loads(store.ctl(f"--user=app:app history --prefix /a/ -w json --rev={good + 2} --limit=2"))
    assert [(row["author"], row["puts"], row["deletes"]) for row in rows] == [("root", 0, 1), ("app", 1, 0)]


def test_a_lost_response_is_survived_and_an_interrupted_undo_can_be_repeated(store):
    good = store.fill(500)
    before = store.all()

    def second_transaction_is_written():
        eventually("it is written", lambda: len(store.all()) > 128)

    store.ctl("del --prefix /a/")
    with proxied(store, second_transaction_is_written) as flaky:
        said = flaky.undo(f"--prefix /a/ --to {good} --yes")
    assert "may or may not have been done" in said and "500 keys undone, 0 left" in said
    assert store.all() == before

    store.ctl("del --prefix /a/")
    ended = threading.Event()
    with proxied(store, ended.wait) as stalled:
        with Process(stalled.line(f"undo --prefix /a/ --to {good} --yes"), **PIPES) as undo:
            second_transaction_is_written()
            undo.send_signal(signal.SIGINT)
            said, _ = undo.communicate(timeout=WAIT_SECONDS)
        ended.set()
    assert undo.returncode == 5 and f"repeat the command with --to={good}" in said
    assert len(store.all()) < 500
    store.ctl("del /a/0000001")
    store.put({b"/a/0000002": b"theirs"})
    assert "499 keys undone, 1 left" in store.undo(f"--prefix /a/ --to {good} --yes", 6)
    assert store.all() == before | {b"/a/0000002": (b"theirs", 0)}


def kubernetes_object(kind: str, uid: str, owner: str = "", namespace: str = "shop", **more: str) -> bytes:
    metadata = {"namespace": namespace, "uid": uid} | more
    metadata |= {"ownerReferences": [{"uid": owner}]} if owner else {}
    return json.dumps({"kind": kind, "metadata": metadata}).encode()


def test_an_undo_that_is_interrupted_anywhere_and_compacted_ends_as_one_that_was_not(store, plans):
    wanted = {b"/registry/plain/%03d" % n: b"%d" % n for n in range(200)}
    wanted |= {b"/registry/pods/shop/%03d" % n: kubernetes_object("Pod", f"p{n}", f"r{n % 3}") for n in range(150)}
    wanted |= {b"/registry/sets/shop/%d" % n: kubernetes_object("ReplicaSet", f"r{n}", "d") for n in range(3)}
    wanted |= {b"/registry/deployments/shop/d": kubernetes_object("Deployment", "d")}
    wanted |= {b"/registry/namespaces/shop": kubernetes_object("Namespace", "n", namespace="")}
    for first in range(0, len(wanted), 125):
        store.put(dict(list(wanted.items())[first : first + 125]))
    before, draw, interruptions = store.all(), random.Random(1), 0
    while interruptions < scaled(10, 30):
        good = store.revision()
        store.ctl("del --prefix /registry/")
        bad = store.put({b"/registry/plain/007": b"changed", b"/registry/plain/new": b"new"})
        words = f"--prefix /registry/ --to {good} --yes --pause=1ms"
        for _ in range(draw.randrange(1, 3)):
            reached, ended = threading.Event(), threading.Event()

            def stall(reached=reached, ended=ended):
                reached.set()
                ended.wait()

            with proxied(store, stall, draw.randrange(80_000)) as slow:
                with Process(slow.line(f"undo {words}"), **PIPES) as undo:
                    while undo.poll() is None and not reached.wait(0.01):
                        pass
                    undo.send_signal(draw.choice([signal.SIGKILL, signal.SIGINT]))
                    undo.communicate(timeout=WAIT_SECONDS)
                ended.set()
            # Before the first write, nothing needs to be finished.
            if undo.returncode == 0 or store.revision() == bad:
                break
            interruptions += 1
            store.ctl(f"compaction {store.put({b'/other': b''})}")
        if undo.returncode != 0:
            assert "356 keys undone, 0 left" in store.undo(words)
        store.ctl("del /other")
        assert store.all() == before and not list(plans.iterdir())


def test_the_keys_of_locks_are_left_unless_a_flag_asks_for_them(store):
    for lease in [7, 8, 9]:
        store.call("lease/grant", ID=lease, TTL=3600)
    event = {b"/a/events/shop/e": (kubernetes_object("Event", "e"), 9)}
    store.put({b"/a/events/shop/e": kubernetes_object("Event", "e")}, lease=9)
    good = store.put({b"/a/lock/7": b"", b"/a/service": b"1"}, lease=7)
    store.ctl("del --prefix /a/")
    store.put({b"/a/lock/8": b""}, lease=8)
    store.put({b"/a/events/shop/e": kubernetes_object("Event", "e", changed="yes")}, lease=9)
    said = store.undo(f"--prefix /a/ --to {good} --yes --pause=1ms", 6)
    assert all(f"/a/lock/{lease}  a live lease holds it" in said for lease in [7, 8])
    assert store.all() == {b"/a/lock/8": (b"", 8), b"/a/service": (b"1", 7)} | event
    store.undo(f"--prefix /a/ --to {good} --yes --live-leases")
    assert store.all() == {b"/a/lock/7": (b"", 7), b"/a/service": (b"1", 7)} | event


def test_a_namespace_has_its_compressed_its_cbor_and_its_unreadable_objects(store):
    def compressed(value: bytes) -> bytes:
        return b"\0k8s\1" + bytes(4) + zlib.compress(value, wbits=-15)

    cbor = b"\xd9\xd9\xf7\xa2\x44kind\x46Widget\x48metadata\xa2\x43uid\x41w\x49namespace\x44shop"
    own = {
        b"/registry/pods/shop/p": compressed(kubernetes_object("Pod", "p", "w")),
        b"/registry/widgets/shop/w": cbor,
        b"/registry/widgets/shop/packed": compressed(cbor.replace(b"\x41w", b"\x41x")),
        b"/registry/secrets/shop/s": b"the next encoding",
    }
    good = store.put(own | {b"/registry/pods/other/p": compressed(kubernetes_object("Pod", "o", namespace="other"))})
    decoded = store.ctl("get --decode --prefix /registry/")
    assert (decoded.count("kind: Pod"), decoded.count("kind: Widget")) == (2, 2)
    store.ctl("del --prefix /registry/")
    assert "check its spelling" in store.undo(f"--prefix /registry/ --namespace shoe --to {good} --yes", 1)
    said = store.undo(f"--prefix /registry/ --namespace shop --to {good} --yes --pause=1ms")
    assert "1 values of Kubernetes cannot be read" in said and "step 3 of 3" in said
    assert store.all() == {key: (value, 0) for key, value in own.items()}


@pytest.mark.parametrize("server", ["mechi", "etcd-3.7"])
def test_a_snapshot_gives_compacted_keys_back_only_to_its_own_cluster(tmp_path, server):
    file = tmp_path / "backup.db"
    with started(tmp_path, server=server) as store, started(tmp_path, "--initial-cluster-token=other") as other:
        older = store.put({b"/a/k": b"1", b"/a/short-lived": b"1", b"/b/k": b"1"})
        store.ctl("del /a/short-lived")
        store.put({b"/a/k": b"2"})
        store.ctl(f"snapshot save {file}")
        store.ctl("del --prefix /")
        store.ctl(f"compaction {store.revision()}")
        store.put({b"/a/newer": b"1"})
        assert "matches no key" in store.undo(f"--prefix /aa/ --from {file} --yes", 1)
        store.undo(f"--prefix /a/ --from {file} --yes")
        assert store.all() == {b"/a/k": (b"2", 0), b"/a/newer": (b"1", 0)}
        store.undo(f"--prefix /a/ --from {file} --to {older} --yes")
        assert store.all() == {b"/a/k": (b"1", 0), b"/a/short-lived": (b"1", 0)}
        assert "revisions 1 to 4" in store.undo(f"--prefix /a/ --from {file} --to 5 --yes", 1)
        assert "has no times" in store.undo(f"--prefix /a/ --from {file} --to 1m --yes", 1)
        other.fill(1000)
        assert "no backup of this cluster" in other.undo(f"--prefix /b/ --from {file} --yes", 1)
        other.undo(f"--prefix /b/ --from {file} --other-cluster --yes")
        assert other.all()[b"/b/k"] == (b"1", 0)
        content = bytearray(file.read_bytes())
        content[9000] ^= 1
        file.write_bytes(content)
        assert "it is damaged" in store.undo(f"--prefix /b/ --from {file} --yes", 1)


def test_a_continuous_backup_gives_compacted_keys_back_at_a_revision_or_a_time(tmp_path):
    target, key = tmp_path / "backups", tmp_path / "key"
    target.mkdir()
    key.write_text("5a" * 32)
    key.chmod(0o600)
    flags = [f"--backup-to={target}", f"--backup-key-file={key}", "--backup-interval=1s"]
    with started(tmp_path, *flags) as store, started(tmp_path, "--initial-cluster-token=other") as other:
        source = f"--prefix /a/ --from {target} --key-file {key}"

        def is_backed_up():
            line = store.line(f"history {source} -w json")
            return f'"revision":{store.revision()},' in subprocess.run(line, **PIPES).stdout

        store.put({b"/a/k": b"0"})
        eventually("there is a backup", is_backed_up)
        first = store.put({b"/a/k": b"1"})
        store.put({b"/a/k": b"2"})
        second = json.loads(store.ctl("history /a/k -w json"))[-1]["time"]
        time.sleep(0.01)
        store.ctl("del /a/k")
        eventually("it has the deletion", is_backed_up)
        store.ctl(f"compaction {store.revision()}")
        for to, value in [(first, b"1"), (second, b"2")]:
            store.undo(f"{source} --to {to} --yes")
            assert store.all() == {b"/a/k": (value, 0)}
        store.ctl("del /a/k")
        store.put({b"/a/order": b"paid"})
        store.undo(f"{source} --yes")
        assert store.all() == {b"/a/k": (b"2", 0), b"/a/order": (b"paid", 0)}

        store.ctl("del /a/k")
        store.ctl(f"compaction {store.put({b'/b': b''})}")
        assert "key" in store.undo("--prefix /a/ --yes", 1)
        assert f"the backups in {target} are read" in store.undo(f"--prefix /a/ --key-file {key} --yes")
        assert store.all()[b"/a/k"] == (b"2", 0)
        store.undo(f"/a/k --key-file {key} --to {first} --yes")
        assert store.all()[b"/a/k"] == (b"1", 0)

        assert "--other-cluster" in other.undo(f"{source} --to {first} --yes", 1)
        other.undo(f"{source} --to {first} --other-cluster --yes")
        assert other.all() == {b"/a/k": (b"1", 0)}


NAMESPACE = b"/registry/namespaces/shop"
MARK = {"deletionTimestamp": "2026-01-01T00:00:00Z"}
SHOP = {
    NAMESPACE: kubernetes_object("Namespace", "n", namespace=""),
    b"/registry/configmaps/shop/c": kubernetes_object("ConfigMap", "c"),
    b"/registry/deployments/shop/d": kubernetes_object("Deployment", "d"),
    b"/registry/pods/shop/p": kubernetes_object("Pod", "p", "d"),
    b"/registry/secrets/shop/held": kubernetes_object("Secret", "s"),
}
WHOLE_SHOP = {key: (value, 0) for key, value in SHOP.items()}
QUICKLY = "--yes --pause=1ms"


def has_time(row: Any) -> bool:
    return row["time"] != "unknown"


def deletion_steps(store: Store) -> Iterator[int]:
    """Deletes the namespace as Kubernetes does, and yields the revision of each step."""
    yield store.put({NAMESPACE: kubernetes_object("Namespace", "n", namespace="", **MARK)})
    yield store.put({b"/registry/secrets/shop/held": kubernetes_object("Secret", "s", **MARK)})
    for key in [*list(SHOP)[1:], NAMESPACE]:
        yield int(store.call("kv/deleterange", key=coded(key))["header"]["revision"])


def test_a_namespace_comes_back_as_before_its_deletion_began_however_far_that_has_got(any_store):
    store = any_store
    store.put(SHOP)
    for count in [1, 3, 7]:
        for words in ["--namespace shop", "--prefix /registry/ --namespace shop --to {}"]:
            # This pod was on its way out anyway.
            store.put({b"/registry/pods/shop/old": kubernetes_object("Pod", "o", "d", **MARK)})
            steps = list(islice(deletion_steps(store), count))
            store.ctl("del /registry/pods/shop/old")
            said = store.undo(f"{words.format(max(steps[0], steps[-1] - 1))} {QUICKLY}")
            assert f"began with revision {steps[0]}" in said and f"Back to revision {steps[0] - 1}:" in said
            assert store.all() == WHOLE_SHOP
    assert "Nothing to undo" in store.undo(f"--namespace shop {QUICKLY}")


def test_objects_that_a_running_deletion_takes_after_the_plan_come_back_too(store):
    store.put(SHOP)
    steps = deletion_steps(store)
    next(steps)
    store.asked("--namespace shop --pause=1ms", lambda: list(islice(steps, 4)), b"y\n", 0)
    assert store.all() == WHOLE_SHOP


@pytest.mark.parametrize(
    ("prefix", "words", "advice"),
    [
        ("/registry", "--prefix /registry/pods/shop/", "with --namespace"),
        ("/registry", "/registry/pods/shop/p", "with --namespace"),
        ("/registry", "--prefix /registry/secrets/", "with --namespace"),
        ("/registry", "--prefix /registry/pods/ --namespace shop", "includes /registry/namespaces/shop"),
        ("/k8s/a", "--prefix /k8s/a/pods/", "includes /k8s/a/namespaces/shop"),
        ("/k8s/a", "--prefix /k8s/a/example.com/", "includes /k8s/a/namespaces/shop"),
    ],
)
def test_no_selection_restores_objects_into_a_namespace_that_stays_terminating(store, prefix, words, advice):
    namespace = f"{prefix}/namespaces/shop".encode()
    objects = {
        f"{prefix}/pods/shop/p".encode(): kubernetes_object("Pod", "p"),
        f"{prefix}/example.com/widgets/shop/w".encode(): kubernetes_object("Widget", "w"),
        f"{prefix}/secrets/shop/s".encode(): b"k8s:enc:aescbc:v1:key:\xff",
    }
    others = {
        f"{prefix}/secrets/other/s".encode(): b"k8s:enc:aescbc:v1:key:\xfe",
        f"{prefix}/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com".encode(): b"{}",
    }
    whole = {namespace: SHOP[NAMESPACE], **objects, **others}
    good = store.put(whole)

    store.put({namespace: kubernetes_object("Namespace", "n", namespace="", **MARK)})
    for key in objects:
        store.ctl(f"del {key.decode()}")

    assert advice in store.undo(f"{words} --to {good} {QUICKLY}", 1)
    assert set(store.all()) == {namespace, *others}

    store.undo(f"--namespace shop --prefix {prefix}/ --to {good} {QUICKLY}")
    assert store.all() == {key: (value, 0) for key, value in whole.items()}


def test_a_user_who_may_not_read_a_namespace_restores_its_objects_with_a_warning(store):
    good = store.put(SHOP)
    store.ctl("del /registry/pods/shop/p")
    for line in [
        "user add root:secret",
        "user add pods:secret",
        "user grant-role root root",
        "role add pods",
        "role grant-permission pods --prefix readwrite /registry/pods/",
        "user grant-role pods pods",
        "auth enable",
    ]:
        store.ctl(line)

    said = store.undo(f"--user pods:secret --prefix /registry/pods/ --to {good} {QUICKLY}")
    assert "you may not read the objects' namespaces" in said
    assert "Pod" in store.ctl("--user pods:secret get /registry/pods/shop/p")


def test_a_deletion_timestamp_is_written_only_on_request(store):
    store.put(SHOP)
    held = list(deletion_steps(store))[1]
    assert "undo that with --namespace" in store.undo(f"--prefix /registry/ --to {held} {QUICKLY}", 1)
    assert "held  it was already being deleted" in store.undo(f"--prefix /registry/secrets/ --to {held} {QUICKLY}", 6)
    assert store.all() == {}

    key = b"/registry/secrets/shop/held"
    store.undo(f"{key.decode()} --to {held} --terminating {QUICKLY}")
    assert b"deletionTimestamp" in store.all()[key][0]
    for words in ["", f" --to {held}"]:
        store.ctl(f"del {key.decode()}")
        store.undo(f"{key.decode()}{words} {QUICKLY}")
        assert store.all() == {key: (SHOP[key], 0)}

    store.ctl(f"compaction {held}")
    assert "began earlier than the history" in store.undo(f"--namespace shop {QUICKLY}", 1)


def test_a_prefix_gets_back_what_its_last_deletion_took_and_keeps_later_writes(any_store):
    store = any_store
    store.put({b"/a/%d" % n: b"old" for n in range(5)})
    store.ctl("del /a/0")
    good = store.put({b"/a/1": b"newer"})
    for n in [1, 2, 3]:
        store.ctl(f"del /a/{n}")
        store.put({b"/a/4": b"written on", b"/a/new": b"1"})
    said = store.undo("--prefix /a/ --yes")
    assert f"began with revision {good + 1}" in said and f"up to revision {good - 1} are not undone" in said
    wanted = {b"/a/1": b"newer", b"/a/2": b"old", b"/a/3": b"old", b"/a/4": b"written on", b"/a/new": b"1"}
    assert store.all() == {key: (value, 0) for key, value in wanted.items()}
    assert "Nothing to undo" in store.undo("--prefix /a/ --yes")

    store.ctl("del /a/2")
    store.put({b"/a/2": b"theirs"})
    assert "it was created again" in store.undo("/a/2 --yes", 6)


def wait_for_full_copy(store: Store, target: Path) -> None:
    line = [PROGRAMS / "mechictl", "backup", "list", target]
    eventually("a full copy", lambda: f"  {store.revision()}-" in subprocess.run(line, **PIPES).stdout)


def backup_flags(target: Path) -> list[str]:
    target.mkdir(exist_ok=True)
    return [f"--backup-to={target}", "--backup-interval=20ms", "--backup-full-interval=20ms"]


def test_history_and_undo_find_a_compacted_deletion_in_backups(tmp_path):
    target, file = tmp_path / "backups", tmp_path / "backup.db"
    with started(tmp_path, *backup_flags(target)) as store:
        eventually("changes have times", lambda: store.put({b"k": b"0"}) and has_time(store.history("k")[0][-1]))
        wait_for_full_copy(store, target)
        store.put(SHOP | {b"/a/k": b"1"})
        steps = deletion_steps(store)
        began = next(steps)
        # The deletion spans two backups.
        wait_for_full_copy(store, target)
        list(steps)
        store.ctl("del --prefix /a/")
        rows, said = store.history("--prefix /registry/")
        assert len(rows) == 8 and said == ""

        store.ctl(f"snapshot save {file}")
        store.ctl(f"compaction {store.put({b'k': b'1'})}")
        wait_for_full_copy(store, target)
        for words in ["--prefix /registry/", "/a/k"]:
            found, said = store.history(words)
            assert found == [] and "are compacted" in said
        assert store.history(f"--prefix /registry/ --from {target}")[0] == rows
        assert store.history(f"--prefix /registry/ --from {target} --limit 2 --rev {began + 1}")[0] == rows[1:3]
        assert store.history(f"--prefix /registry/ --from {file}")[0] == [row | {"time": "unknown"} for row in rows]

        assert f"began with revision {began}" in store.undo("--namespace shop --dry-run")
        assert "the namespace shoe matches no key" in store.undo(f"--namespace shoe --from {file} {QUICKLY}", 1)
        assert f"began with revision {began}" in store.undo(f"--namespace shop --from {file} --dry-run")
        for words in ["", " --to deletion"]:
            assert "1 keys to restore" in store.undo(f"--prefix /a/ --from {file}{words} --dry-run")
        assert f"began with revision {began}" in store.undo(f"--namespace shop --from {target} {QUICKLY}")
        store.undo(f"--prefix /a/ --from {target} --yes")
        assert store.all() == WHOLE_SHOP | {b"/a/k": (b"1", 0), b"k": (b"1", 0)}


def test_a_deletion_that_spans_several_backups_is_undone_whole(tmp_path):
    target = tmp_path / "backups"
    with started(tmp_path, *backup_flags(target)) as store:
        store.fill(3)
        before = store.all()
        for key in before:
            wait_for_full_copy(store, target)
            store.ctl(f"del {key.decode()}")
        wait_for_full_copy(store, target)

        store.undo(f"--prefix /a/ --from {target} --to deletion --yes")
        assert store.all() == before


def test_an_older_deletion_is_not_undone_in_place_of_one_that_the_backups_lack(tmp_path):
    target = tmp_path / "backups"
    data = f"--data-dir={tmp_path}/kept"
    words = f"--prefix /a/ --from {target} --to deletion --yes"
    with started(tmp_path, data, *backup_flags(target)) as store:
        wait_for_full_copy(store, target)
        store.put({b"/a/k": b"stale"})
        store.ctl("del /a/k")
        wait_for_full_copy(store, target)

    with started(tmp_path, data) as store:
        store.put({b"/a/k": b"wanted"})
        store.ctl("del /a/k")
        store.ctl(f"compaction {store.put({b'k': b'1'})}")
        assert "may lack the last deletion" in store.undo(words, 1)


def test_an_older_deletion_is_not_undone_in_place_of_one_in_a_gap(tmp_path):
    target = tmp_path / "backups"
    data = f"--data-dir={tmp_path}/kept"
    with started(tmp_path, data, *backup_flags(target)) as store:
        wait_for_full_copy(store, target)
        for line in ["put /a/k stale", "del /a/k", "put /a/k wanted"]:
            store.ctl(line)
            wait_for_full_copy(store, target)
    before_the_gap = shutil.copytree(target, tmp_path / "copy")

    with started(tmp_path, data, *backup_flags(target)) as store:
        store.ctl("del /a/k")
        wait_for_full_copy(store, target)
        may_have_the_deletion = set(target.glob("*/*/"))
        store.ctl("put k 1")
        wait_for_full_copy(store, target)

    # Backups overlap, so the gap needs the older ones as they were before the deletion.
    for backup in may_have_the_deletion & set(target.glob("*/*/")):
        shutil.rmtree(backup)
    shutil.copytree(before_the_gap, target, dirs_exist_ok=True)

    with started(tmp_path, data) as store:
        said = store.undo(f"--prefix /a/ --from {target} --to deletion --yes", 1)
        assert "among the revisions 5 to " in said and "which no backup has" in said


def test_an_interrupted_undo_is_finished_only_while_its_deletion_is_the_last(store):
    words = "--prefix /a/ --yes"

    def interrupt_an_undo():
        store.ctl("del --prefix /a/")
        ended = threading.Event()
        with proxied(store, ended.wait) as stalled:
            with Process(stalled.line(f"undo {words}"), **PIPES) as undo:
                eventually("it has begun to write", store.all)
                assert undo.stop(signal.SIGINT) == 5
            ended.set()

    store.fill(500)
    before = store.all()
    interrupt_an_undo()
    assert "this finishes the plan" in store.undo(words) and store.all() == before

    good = store.revision()
    interrupt_an_undo()
    store.put({b"/a/later": b"1"})
    store.ctl("del /a/later")
    assert f"To finish it, give --to={good}" in store.undo(words, 1)
    assert "this finishes the plan" in store.undo(f"{words} --to={good}") and store.all() == before


def test_an_interrupted_undo_is_not_finished_with_another_file_of_the_same_name(store, tmp_path):
    file = tmp_path / "backup.db"
    store.fill(500)
    store.ctl(f"snapshot save {file}")
    store.put({b"/a/0000000": b"newer", b"/a/0000499": b"newer"})
    store.ctl(f"snapshot save {tmp_path}/newer.db")
    newer = store.all()
    store.ctl("del --prefix /a/")

    ended, words = threading.Event(), f"--prefix /a/ --from {file} --yes"
    with proxied(store, ended.wait) as stalled:
        with Process(stalled.line(f"undo {words}"), **PIPES) as undo:
            eventually("it has begun to write", store.all)
            assert undo.stop(signal.SIGINT) == 5
        ended.set()
    (tmp_path / "newer.db").rename(file)
    said = store.undo(words, 6)
    assert store.all() == newer | {b"/a/0000000": (b"%0100d" % 0, 0)} and "had another input" in said


def test_a_plan_that_does_not_fit_into_the_quota_is_refused_before_its_first_write(tmp_path):
    with started(tmp_path, "--quota-backend-bytes=3000000") as store:
        for n in range(4):
            good = store.put({b"/a/%d" % n: bytes(500_000)})
        store.ctl("del --prefix /a/")
        assert "the undo needs" in store.undo(f"--prefix /a/ --to {good} --yes", 1)
        assert store.revision() == good + 1 and store.ctl("alarm list") == ""
        store.undo(f"/a/0 --to {good} --yes")
        store.call("maintenance/alarm", action="ACTIVATE", memberID=1, alarm="NOSPACE")
        assert "the alarm NOSPACE is raised" in store.undo(f"/a/1 --to {good} --yes", 1)


def test_many_keys_are_undone_in_bounded_memory(store, tmp_path):
    good = store.fill(KEYS)
    store.ctl(f"snapshot save {tmp_path}/backup.db")
    for source in [f"--to={good}", f"--from={tmp_path}/backup.db"]:
        store.ctl("del --prefix /a/")
        began = time.monotonic()
        with Process(store.line(f"undo --prefix /a/ {source} --yes"), **PIPES) as undo:
            mib = 0
            while found := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{undo.pid}/status").read_text()):
                mib = int(found[1]) >> 10
                time.sleep(0.02)
            said, _ = undo.communicate(timeout=WAIT_SECONDS)
        print(f"undo {source}: {KEYS} keys in {time.monotonic() - began:.1f} s with {mib} MiB")
        assert f"{KEYS} keys undone, 0 left" in said and undo.returncode == 0 and 0 < mib < 200
        assert int(store.call("kv/range", key="AA==", range_end="AA==", count_only=True)["count"]) == KEYS
