"""Calls whose results differ from run to run, so that they cannot be compared with etcd's."""

import json
import subprocess
from base64 import b64decode, b64encode
from pathlib import Path
from typing import Any

import grpc
import pytest
from etcd3 import etcdrpc

import etcd_surface
from conftest import ORACLES, PROGRAMS, WAIT_SECONDS, eventually, needs, post, reserve_port, running
from metrics_workload import peer_flags

RELEASED = ORACLES / "mechi-9e4e45b3"

# Of the password "two".
HASH = b64encode(b"$2b$04$MKMGOefY1hTEZR1UE0kqHe8y9aKybFCkQlonJZ9H5q5uYmQIrgr2q").decode()


def attempt(port: int, rpc: str, token: str = "", **request: object) -> dict[str, Any]:
    """The response, or the error."""
    path = next(known.paths[0] for known in etcd_surface.rpcs() if known.name.endswith(f".{rpc}"))
    answer = post(port, path, json.dumps(request), headers={"Authorization": token} if token else {}).json()
    assert "error" in answer or int(answer["header"]["raft_term"]) > 0
    return answer


def call(port: int, rpc: str, token: str = "", **request: object) -> dict[str, Any]:
    answer = attempt(port, rpc, token, **request)
    assert "error" not in answer, answer
    return answer


def test_each_change_of_the_members_returns_the_new_list(tmp_path: Path) -> None:
    own, wrong, other = (f"http://127.0.0.1:{reserve_port()}" for _ in range(3))
    with running(tmp_path, *peer_flags(own), "--max-learners=2") as port:
        eventually("the feature level", lambda: "header" in attempt(port, "RoleAdd", name="probe"))
        first, second, third = (attempt(port, "MemberAdd", peerURLs=[f"unix://{n}:1"], isLearner=True) for n in "abc")
        assert first["member"]["isLearner"] and len(second["members"]) == 3 and "too many learner" in third["error"]
        assert call(port, "MemberRemove", ID=second["member"]["ID"])["members"] == first["members"]
        for url in [wrong, other]:
            updated = call(port, "MemberUpdate", ID=first["member"]["ID"], peerURLs=[url])
            assert first["member"] | {"peerURLs": [url]} in updated["members"]
        joining = ["--name=b", "--initial-cluster-state=existing", f"--initial-cluster=default={own},b={other}"]
        with running(tmp_path, *peer_flags(other), *joining):
            members = eventually(
                "a promotion", lambda: attempt(port, "MemberPromote", **first["member"]).get("members")
            )
            assert all(member["clientURLs"] and "isLearner" not in member for member in members)
            transfer = json.dumps({"targetID": first["member"]["ID"]})
            eventually("the new member votes", lambda: post(port, "maintenance/transfer-leadership", transfer).ok)
            eventually("a put under the new leader", lambda: "header" in attempt(port, "Put", key="YQ=="))
    forced = ["--force-new-cluster", "--assume-lost=b"]
    with running(tmp_path, *peer_flags(own), f"--data-dir={port}", *forced) as alone:
        assert len(call(alone, "MemberList", linearizable=True)["members"]) == 1


def test_a_user_logs_in_with_the_password_of_a_given_hash(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        eventually("the feature level", lambda: "header" in attempt(port, "UserAdd", name="root", password="one"))
        call(port, "UserGrantRole", user="root", role="root")
        call(port, "AuthEnable")
        token = call(port, "Authenticate", name="root", password="one")["token"]
        call(port, "UserChangePassword", token, name="root", hashedPassword=HASH)
        assert "authentication failed" in attempt(port, "Authenticate", name="root", password="one")["error"]
        assert "user name is empty" in attempt(port, "Range", key="YQ==")["error"]
        call(port, "AuthDisable", call(port, "Authenticate", name="root", password="two")["token"])
        call(port, "Range", key="YQ==")


def test_each_part_of_a_snapshot_counts_the_remaining_bytes(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        post(port, "kv/put", json.dumps({"key": "YQ==", "value": "A" * 500_000})).raise_for_status()
        first, *rest, _checksum = (
            json.loads(line)["result"] for line in post(port, "maintenance/snapshot").iter_lines()
        )
    assert int(first["remaining_bytes"]) == sum(len(b64decode(part["blob"])) for part in rest)
    assert first["version"] == "3.7.0"


@needs(str(RELEASED), source="built from the repository's history")
def test_the_status_shows_a_downgrade_until_it_is_cancelled(tmp_path: Path) -> None:
    # No target is valid for this version, so the last release enables the downgrade.
    with running(tmp_path, "--data-dir=data", program=RELEASED) as port:
        eventually("the feature level", lambda: "header" in attempt(port, "Downgrade", action="VALIDATE", version="6"))
        call(port, "Downgrade", action="ENABLE", version="6")

    with running(tmp_path, "--data-dir=data") as port:
        assert "in progress" in attempt(port, "Downgrade", action="ENABLE", version="6")["error"]
        assert call(port, "Status")["downgradeInfo"] == {"enabled": True, "targetVersion": "6"}

        assert call(port, "Downgrade", action="CANCEL")["version"] == "6"
        assert not call(port, "Status")["downgradeInfo"]
        assert "no inflight downgrade job" in attempt(port, "Downgrade", action="CANCEL")["error"]
        for action, level in [("VALIDATE", "6"), ("ENABLE", "6"), ("ENABLE", "7")]:
            refusal = attempt(port, "Downgrade", action=action, version=level)["error"]
            assert refusal == "etcdserver: invalid downgrade target version"


def test_the_chunks_of_a_range_stream_hold_the_keys_of_a_range(tmp_path: Path) -> None:
    with running(tmp_path) as port, grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        for key in ["YQ==", "Yg==", "Yw=="]:
            call(port, "Put", key=key, value=key)
        # This client predates RangeStreamResponse. ResponseOp has the same first field.
        stream = channel.unary_stream("/etcdserverpb.KV/RangeStream", None, etcdrpc.ResponseOp.FromString)
        request = etcdrpc.RangeRequest(key=b"a", range_end=b"c").SerializeToString()
        chunks = [message.response_range for message in stream(request, timeout=WAIT_SECONDS)]
    assert [(kv.key, kv.value) for chunk in chunks for kv in chunk.kvs] == [(b"a", b"a"), (b"b", b"b")]
    assert (chunks[-1].count, chunks[-1].header.revision) == (2, 4)


@pytest.mark.parametrize("program", [PROGRAMS / "mechictl", etcd_surface.ETCD / "etcdctl"], ids=lambda path: path.name)
def test_a_raised_alarm_is_listed_and_disarmed(tmp_path: Path, program: Path) -> None:
    with running(tmp_path) as port:
        line = [program, f"--endpoints=127.0.0.1:{port}", "--dial-timeout=60s", "--command-timeout=60s", "alarm"]
        call(port, "Alarm", action="ACTIVATE", memberID=1, alarm="NOSPACE")
        assert "space exceeded" in attempt(port, "Put", key="YQ==")["error"]
        for command in ["list", "disarm"]:
            assert b"NOSPACE" in subprocess.check_output([*line, command])
        assert b"NOSPACE" not in subprocess.check_output([*line, "list"])
        call(port, "Put", key="YQ==")
