"""Calls and flags whose results differ from run to run, so that they cannot be compared with etcd's."""

import json
import socket
from base64 import b64decode, b64encode
from pathlib import Path
from typing import Any

import etcd_surface
from conftest import eventually, free_port, post, running
from metrics_workload import peer_flags

# Of the password "two".
HASH = b64encode(b"$2b$04$MKMGOefY1hTEZR1UE0kqHe8y9aKybFCkQlonJZ9H5q5uYmQIrgr2q").decode()


def call(port: int, rpc: str, token: str = "", **request: object) -> dict[str, Any]:
    path = next(known.paths[0] for known in etcd_surface.rpcs() if known.name.endswith(f".{rpc}"))
    answer = post(port, path, json.dumps(request), headers={"Authorization": token} if token else {}).json()
    assert "error" in answer or int(answer["header"]["raft_term"]) > 0
    return answer


def test_each_change_of_the_members_returns_the_new_list(tmp_path: Path) -> None:
    own, wrong, other = (f"http://127.0.0.1:{free_port()}" for _ in range(3))
    with running(tmp_path, *peer_flags(own), "--max-learners=2") as port:
        eventually("the feature level", lambda: "header" in call(port, "Downgrade", version="0"))
        first, second, third = (call(port, "MemberAdd", peerURLs=[f"unix://{n}:1"], isLearner=True) for n in "abc")
        assert first["member"]["isLearner"] and len(second["members"]) == 3 and "too many learner" in third["error"]
        assert "members were added" in call(port, "Downgrade", version="0")["error"]
        assert call(port, "MemberRemove", ID=second["member"]["ID"])["members"] == first["members"]
        for url in [wrong, other]:
            updated = call(port, "MemberUpdate", ID=first["member"]["ID"], peerURLs=[url])
            assert first["member"] | {"peerURLs": [url]} in updated["members"]
        joining = ["--name=b", "--initial-cluster-state=existing", f"--initial-cluster=default={own},b={other}"]
        with running(tmp_path, *peer_flags(other), *joining):
            members = eventually("a promotion", lambda: call(port, "MemberPromote", **first["member"]).get("members"))
            assert all(member["clientURLs"] and "isLearner" not in member for member in members)
            transfer = json.dumps({"targetID": first["member"]["ID"]})
            eventually("the new member votes", lambda: post(port, "maintenance/transfer-leadership", transfer).ok)
            call(port, "Put", key="YQ==")
    with running(tmp_path, *peer_flags(own), f"--data-dir={port}", "--force-new-cluster") as alone:
        assert len(call(alone, "MemberList", linearizable=True)["members"]) == 1


def test_a_user_logs_in_with_the_password_of_a_given_hash(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        eventually("the feature level", lambda: "header" in call(port, "UserAdd", name="root", password="one"))
        call(port, "UserGrantRole", user="root", role="root")
        call(port, "AuthEnable")
        token = call(port, "Authenticate", name="root", password="one")["token"]
        call(port, "UserChangePassword", token, name="root", hashedPassword=HASH)
        assert "header" in call(port, "AuthDisable", call(port, "Authenticate", name="root", password="two")["token"])


def test_each_part_of_a_snapshot_counts_the_remaining_bytes(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        post(port, "kv/put", json.dumps({"key": "YQ==", "value": "A" * 500_000})).raise_for_status()
        first, *rest, _checksum = (
            json.loads(line)["result"] for line in post(port, "maintenance/snapshot").iter_lines()
        )
    assert int(first["remaining_bytes"]) == sum(len(b64decode(part["blob"])) for part in rest)
    assert first["version"] == "3.7.0"


def test_the_port_can_be_shared_and_log_lines_are_for_people_if_flags_say_so(tmp_path: Path) -> None:
    with running(tmp_path, "--socket-reuse-port", "--logger=zap", "--log-format=console") as port:
        socket.create_server(("127.0.0.1", port), reuse_port=True).close()
        assert "\tinfo\t" in (tmp_path / f"{port}.log").read_text()
