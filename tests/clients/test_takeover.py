"""Mechi takes over etcd under the Go client, and `mechictl migrate check` judges real members.

MECHI_TAKEOVER_MB sets the size of the data; above 1 it adds etcd 3.5. MECHI_TAKEOVER_VALUE sets the bytes of a value,
and MECHI_TAKEOVER_WAIT the seconds between preparation and switch. `-s` shows the pauses and their estimates.
"""

import json
import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from conftest import WAIT_SECONDS, Process, fixed
from etcd_cluster import etcd_cluster, issue

MEGABYTES = int(os.environ.get("MECHI_TAKEOVER_MB", fixed(1, 100)))


@pytest.mark.parametrize("version", ["3.5.1", "3.7.5"] if MEGABYTES > 1 else ["3.7.5"])
def test_go_clients_lose_no_write_event_or_lease(version: str, tmp_path: Path) -> None:
    program, size = tmp_path / "clients", MEGABYTES
    subprocess.run(["go", "build", "-o", program, "./takeover"], cwd=Path(__file__).with_name("go"), check=True)
    with etcd_cluster(tmp_path, version) as cluster:
        # The client gives a lease up after one TTL without a response.
        variables = {"ENDPOINTS": cluster.endpoints, "MEGABYTES": str(size), "TTL": str(45 + size // 10)}
        variables |= {"ETCD_CLIENT_DEBUG": "fatal", "VALUE_BYTES": os.environ.get("MECHI_TAKEOVER_VALUE", "4096")}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 1, "text": True}
        with Process([program], cwd=tmp_path, env=variables, **pipes) as clients:

            def progress(phase: str) -> None:
                clients.stdin.write("\n")
                pause = float(clients.stdout.readline())
                print(f"\netcd {version}, {size} MB, {phase}: writes paused for {pause} s", end="")

            progress("the first writes")
            print("\n" + cluster.prepare(), end="", flush=True)
            time.sleep(int(os.environ.get("MECHI_TAKEOVER_WAIT", 0)))
            cluster.take_over(progress)
            clients.stdin.close()
            assert clients.wait(3 * WAIT_SECONDS) == 0
        assert not any("is set aside" in process.logged() for process in cluster.processes.values())
    for name in cluster.ports:
        shutil.rmtree(tmp_path / name)


def results(ran: subprocess.CompletedProcess[str]) -> dict[tuple[str, str], str]:
    return {(one["target"], one["check"]): one["result"] for one in json.loads(ran.stdout)["checks"]}


def test_the_check_names_a_certificate_that_only_etcd_accepts(tmp_path: Path) -> None:
    issue(tmp_path, "ca", "/CN=ca")
    issue(tmp_path, "peer", "/CN=peer", key="rsa:1024")
    with etcd_cluster(tmp_path, "3.5.1", names=["m1"], has_users=False) as cluster:
        ran = cluster.mechictl("migrate check -w json")
    assert [check for check, result in results(ran).items() if result != "pass"] == [("m1", "peer URL")]
    assert (ran.returncode, "RSA" in ran.stdout, json.loads(ran.stdout).get("steps")) == (1, True, None), ran.stdout


def test_the_check_finds_all_members_through_one_and_fails_for_one_that_is_down(tmp_path: Path) -> None:
    with etcd_cluster(tmp_path, "3.5.1", has_users=False) as cluster:
        cluster.check()
        ran = cluster.mechictl("migrate check", cluster.url("m1"))
        assert (ran.returncode, ran.stdout.count("etcd 3.5.1"), ran.stdout.count("Replace etcd")) == (0, 3, 3), ran
        cluster.processes["m3"].stop()
        cluster.wait_for("m1", "/health")
        ran = cluster.mechictl("migrate check -w json --command-timeout=3s", cluster.url("m1"))
        assert (ran.returncode, json.loads(ran.stdout).get("steps")) == (1, None)
        # On a busy machine, m1 may miss that deadline too.
        assert "fail" in [results(ran).get(("m3", "health")), results(ran).get((cluster.url("m1"), "health"))]
