"""Quotas by prefix through mechictl: refusals, their end, and the rules' way through restarts, files and undo."""

import json
import shlex
import subprocess
from contextlib import ExitStack
from pathlib import Path

import requests

from conftest import (
    MECHI,
    NO_ELECTIONS,
    ORACLES,
    PROGRAMS,
    Secured,
    eventually,
    mechictl,
    reserve_port,
    running,
    start_member,
)


def attempt(port: int, line: str) -> tuple[int, str]:
    words = [PROGRAMS / "mechictl", f"--endpoints=127.0.0.1:{port}", "--command-timeout=60s", *shlex.split(line)]
    ran = subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    return ran.returncode, ran.stdout


def refused(port: int, line: str, why: str) -> None:
    code, said = attempt(port, line)
    assert code != 0 and why in said, said


def set_rule(port: int, line: str) -> None:
    """A new cluster raises its feature level soon after its start."""
    eventually(line, lambda: attempt(port, f"quota set {line}")[0] == 0)


def rules(port: int) -> dict[str, dict]:
    return {rule["rule"]: rule for rule in json.loads(mechictl(port, "quota", "list", "-w", "json"))}


def metrics(port: int) -> dict[str, str]:
    lines = requests.get(f"http://127.0.0.1:{port}/metrics", timeout=60).text.splitlines()
    return dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))


def test_a_refusal_names_prefix_limit_and_use_raises_no_alarm_and_ends_with_a_delete(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        assert "RULE" not in mechictl(port, "du") and "quotas" not in mechictl(port, "du", "-w", "json")
        set_rule(port, "'/r/*/' --keys=2")
        for key in ["/r/a/1", "/r/a/2", "/r/a/2", "/r/b/1", "/r/in-no-folder"]:
            mechictl(port, "put", key, "v")
        refused(port, "put /r/a/3 v", "prefix quota exceeded: /r/a/ has 2 of 2 keys")
        logged = metrics(port)["etcd_server_proposals_applied_total"]
        refused(port, "put /r/a/3 v", "has 2 of 2 keys")
        assert metrics(port)["etcd_server_proposals_applied_total"] == logged, "a flood does not reach the WAL"
        conflict = b'version("/r/a/1") = "0"\n\nput /r/a/3 v\n\n\n'
        assert mechictl(port, "txn", value=conflict).startswith("FAILURE")
        assert mechictl(port, "txn", value=b"\nput /r/a/3 v\ndel /r/a/1\n\n\n").startswith("SUCCESS")
        assert mechictl(port, "alarm", "list") == ""
        assert rules(port)["/r/*/"]["refusals"] == 2 and "100%" in mechictl(port, "du", "/r/a/")
        series = 'mechi_prefix_quota_used_ratio{folder="/r/a/",mode="enforce",rule="/r/*/"}'
        eventually("the use is a metric", lambda: metrics(port).get(series) == "1")
        mechictl(port, "del", "/r/a/2")
        mechictl(port, "put", "/r/a/4", "v")
        set_rule(port, "'/r/*/' --keys=2 --report-only")
        mechictl(port, "put", "/r/a/5", "v")
        assert rules(port)["/r/*/"]["refusals"] == 1
        mechictl(port, "quota", "delete", "/r/*/")
        eventually("its metrics go", lambda: not any("prefix_quota" in name for name in metrics(port)))


def test_bad_rules_are_refused_with_their_reason(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        set_rule(port, "/a/ --keys=1")
        for line, why in [
            ("set /b/", "name a limit"),
            ("set '' --keys=1", "the prefix is empty"),
            ("set /b/ /c/ --keys=1", "quote a *"),
            ("set '/b/*' --keys=1", "a whole folder"),
            ("set '/*/b/' --keys=1", "only at the end"),
            ("set /b/ --keys=-1", "must not be negative"),
            ("set /b/ --bytes=1GBit", "such as 1073741824"),
            (f"set {'b' * 257} --keys=1", "256 bytes"),
            ("set '/*/*/*/*/*/' --keys=1", "at most 4 levels"),
            ("delete /a", "no such quota rule"),
            ("propose", "no key of Kubernetes"),
            ("propose --apply=yes", "report or enforce"),
        ]:
            refused(port, f"quota {line}", why)
        assert list(rules(port)) == ["/a/"]


def test_a_size_may_have_a_fraction_or_a_decimal_unit(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        for size, wanted in [("1GB", 10**9), ("1.5GiB", 3 << 29), ("1.00MiB", 1 << 20)]:
            set_rule(port, f"/a/ --bytes={size} --write-rate={size}")
            assert (rules(port)["/a/"]["bytes"], rules(port)["/a/"]["write_rate"]) == (wanted, wanted)


def test_a_command_names_the_limits_that_it_lifts_and_never_turns_enforcement_off_by_a_proposal(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        set_rule(port, "'/registry/*/' --keys=9 --bytes=1MiB")
        mechictl(port, "put", "/registry/pods/a", "v")
        assert "no limit of /registry/*/ applies" in attempt(port, "quota set /registry/pods/ --keys=1")[1]
        refused(port, "quota propose --apply=report", "is enforced")
        _, said = attempt(port, "quota propose --apply=enforce")
        assert "replaces: mechictl quota set '/registry/*/' --keys=9" in said
        mechictl(port, "quota", "set", "/\x1b/", "--keys=1")
        for listed in rules(port):
            mechictl(port, "quota", "delete", listed)
        assert not rules(port)


def test_a_write_rate_counts_the_writes_through_all_members(tmp_path: Path) -> None:
    peers = {reserve_port(): f"http://127.0.0.1:{reserve_port()}" for _ in range(3)}
    cluster = "--initial-cluster=" + ",".join(f"{port}={url}" for port, url in peers.items())
    with ExitStack() as stack:
        for port, url in peers.items():
            flags = [f"--name={port}", cluster, f"--listen-peer-urls={url}", f"--initial-advertise-peer-urls={url}"]
            stack.enter_context(start_member(tmp_path, port, *flags, *NO_ELECTIONS))
        first, *others = peers
        set_rule(first, "/hot/ --write-rate=100")
        mechictl(first, "put", "/hot/k", "v" * 100_000)
        for port in others:
            mechictl(port, "get", "/hot/k")
            refused(port, "put /hot/other v", "prefix write rate exceeded: /hot/ has a limit of 100 bytes/s")
            mechictl(port, "put", "/cold/k", "v")
        conflict = b'version("/hot/k") = "0"\n\nput /hot/k v\n\nget /cold/k\n\n'
        assert mechictl(first, "txn", value=conflict).startswith("FAILURE")
        mechictl(others[0], "del", "/hot/k")
        set_rule(first, "/hot/ --write-rate=1MiB")
        mechictl(first, "put", "/hot/k", "v")


def test_only_root_changes_rules_and_a_user_sees_those_of_its_keys(secured: Secured) -> None:
    tls = f"--cacert={secured.ca} --cert={secured.cert} --key={secured.key}"
    for prefix in ["/app/", "/hidden/"]:
        set_rule(secured.port, f"{prefix} --keys=1 {tls} --user=root:root")
    for line in ["set /app/ --keys=9", "delete /app/"]:
        refused(secured.port, f"quota {line} {tls} --user=app:secret", "permission denied")
    code, said = attempt(secured.port, f"quota list {tls} --user=app:secret")
    assert (code, "/app/" in said, "/hidden/" in said) == (0, True, False), said


def test_rules_survive_a_restart_a_backup_a_snapshot_and_a_visit_to_etcd(tmp_path: Path) -> None:
    def run(*words: object) -> str:
        return subprocess.check_output(list(map(str, words)), cwd=tmp_path, text=True)

    def must_refuse(directory: object) -> None:
        with running(tmp_path, f"--data-dir={directory}") as port:
            refused(port, "put /a/new v", "of 1 keys")

    (tmp_path / "backups").mkdir()
    with running(tmp_path, "--backup-to=backups") as port:
        set_rule(port, "/a/ --keys=1")
        mechictl(port, "put", "/a/1", "v")
        mechictl(port, "snapshot", "save", str(tmp_path / "saved.db"))
        restore = [MECHI, "backup", "restore", "backups", "--at=2", "--data-dir=restored"]
        eventually("a backup", lambda: subprocess.run(restore, cwd=tmp_path, capture_output=True).returncode == 0)
    assert "etcd does not enforce them" in run(MECHI, "export", "exported.db", f"--data-dir={port}")
    run(MECHI, "import", "saved.db", "--data-dir=imported")
    run(ORACLES / "etcd-3.7.5/etcdutl", "snapshot", "restore", "exported.db", "--data-dir=etcd")
    visit = reserve_port()
    with start_member(tmp_path, visit, "--data-dir=etcd", program=ORACLES / "etcd-3.7.5/etcd"):
        eventually("etcd takes the write", lambda: attempt(visit, "put /a/2 v")[0] == 0)
    for directory in [port, "restored", "imported", "etcd"]:
        must_refuse(directory)


def test_undo_refuses_a_plan_that_does_not_fit_and_waits_for_a_write_rate(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        for n in range(3):
            mechictl(port, "put", f"/r/a/{n}", "v")
        mechictl(port, "del", "--prefix", "/r/")
        set_rule(port, "'/r/*/' --keys=2")
        refused(port, "undo --prefix /r/ --to=4 --yes", "at least 3 keys, and the quota rule /r/*/ allows 2")
        assert mechictl(port, "get", "--prefix", "/r/") == ""
        set_rule(port, "/r/a/ --write-rate=1000")
        mechictl(port, "put", "/r/a/burst", "v" * 65_000)
        assert attempt(port, "undo --prefix /r/ --to=4 --yes")[0] == 0
        assert mechictl(port, "get", "--prefix", "/r/", "--keys-only").split() == [f"/r/a/{n}" for n in range(3)]
