"""The effects of etcd's flags that no other test shows. compatibility.txt names these tests."""

import json
import re
import socket
import ssl
import subprocess
import time
from pathlib import Path

import pytest

from conftest import WAIT_SECONDS, eventually, mechictl, post, reserve_port, running, start_member

TLS_1_2, TLS_1_3 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
YEAR_SECONDS = 365 * 24 * 3600


def handshake(port: int, newest: ssl.TLSVersion = TLS_1_3) -> ssl.SSLSocket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, newest
    return context.wrap_socket(socket.create_connection(("127.0.0.1", port), WAIT_SECONDS))


def test_clients_and_members_see_generated_certificates_with_the_given_validity(tmp_path: Path) -> None:
    peer = reserve_port()
    urls = [f"--{flag}-peer-urls=https://127.0.0.1:{peer}" for flag in ["listen", "initial-advertise"]]
    flags = ["--auto-tls", "--peer-auto-tls", "--self-signed-cert-validity=3"]
    with running(tmp_path, *urls, *flags, scheme="https") as client:
        for port in [client, peer]:
            with handshake(port) as connection:
                certificate = connection.getpeercert(binary_form=True)
            said = subprocess.check_output("openssl x509 -inform DER -noout -enddate".split(), input=certificate)
            end = ssl.cert_time_to_seconds(said.decode().strip().removeprefix("notAfter="))
            assert (end - time.time()) / YEAR_SECONDS == pytest.approx(3, abs=0.1)


def test_a_client_below_the_minimum_version_of_tls_is_refused(tmp_path: Path) -> None:
    with running(tmp_path, "--auto-tls", "--tls-min-version=TLS1.3", scheme="https") as port:
        with handshake(port) as connection:
            assert connection.version() == "TLSv1.3"
        with pytest.raises((ssl.SSLError, ConnectionResetError)):
            handshake(port, TLS_1_2)


def test_a_handshake_takes_the_maximum_version_of_tls_and_a_listed_cipher_suite(tmp_path: Path) -> None:
    # Neither side prefers it.
    suite = "--cipher-suites=TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"
    with running(tmp_path, "--auto-tls", "--tls-max-version=TLS1.2", suite, scheme="https") as port:
        with handshake(port) as connection:
            assert (connection.version(), connection.cipher()[0]) == ("TLSv1.2", "ECDHE-ECDSA-CHACHA20-POLY1305")


def test_a_password_is_hashed_with_the_given_cost(tmp_path: Path) -> None:
    with running(tmp_path, "--bcrypt-cost=5") as port:
        eventually("the feature level", lambda: post(port, "auth/user/add", '{"name":"u","password":"p"}').ok)
        mechictl(port, "snapshot", "save", f"{tmp_path}/backup.db")
    assert set(re.findall(rb"\$2[aby]\$(\d\d)\$", (tmp_path / "backup.db").read_bytes())) == {b"05"}


def test_a_silent_client_is_pinged_and_then_disconnected(tmp_path: Path) -> None:
    with running(tmp_path, "--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=100ms") as port:
        # Less than the defaults, which are 2 h and 20 s.
        with socket.create_connection(("127.0.0.1", port), timeout=18) as client:
            # The preface of HTTP/2, and empty SETTINGS.
            client.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
            frames = b"".join(iter(lambda: client.recv(4096), b""))
    ping = b"\0\0\x08\x06\0\0\0\0\0"
    assert ping in frames


def test_a_transaction_with_more_than_the_maximum_of_operations_is_refused(tmp_path: Path) -> None:
    with running(tmp_path, "--max-txn-ops=2") as port:
        read = {"request_range": {"key": "YQ=="}}
        two, three = (post(port, "kv/txn", json.dumps({"success": [read] * count})).json() for count in [2, 3])
    assert len(two["responses"]) == 2 and "too many operations" in three["error"]


def test_the_member_list_has_the_advertised_client_url(tmp_path: Path) -> None:
    url = f"http://127.0.0.1:{reserve_port()}"
    with running(tmp_path, f"--advertise-client-urls={url}") as port:
        urls = eventually(
            "it is published", lambda: post(port, "cluster/member/list").json()["members"][0].get("clientURLs")
        )
    assert urls == [url]


def test_only_clusters_with_the_same_token_have_the_same_id(tmp_path: Path) -> None:
    def cluster_id(token: str) -> str:
        with running(tmp_path, f"--initial-cluster-token={token}") as port:
            return post(port, "cluster/member/list").json()["header"]["cluster_id"]

    assert cluster_id("one") == cluster_id("one") != cluster_id("other")


def test_lines_below_the_log_level_are_left_out(tmp_path: Path) -> None:
    port = reserve_port()
    with start_member(tmp_path, port, "--log-level=warn", "--unsafe-no-fsync") as member:
        member.says("does not wait for the disk")
        mechictl(port, "--dial-timeout=60s", "get", "a")
        assert member.stop() == 0
    levels = {json.loads(line)["level"] for line in member.logged().splitlines()}
    assert "warn" in levels and "info" not in levels


def test_the_port_can_be_shared_and_log_lines_are_for_people_if_flags_say_so(tmp_path: Path) -> None:
    with running(tmp_path, "--socket-reuse-port", "--logger=zap", "--log-format=console") as port:
        socket.create_server(("127.0.0.1", port), reuse_port=True).close()
        assert "\tinfo\t" in (tmp_path / f"{port}.log").read_text()
