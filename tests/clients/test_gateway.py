"""The JSON gateway, over HTTP and WebSocket.

The WebSocket client is the one for asyncio. The threaded one reads and writes one OpenSSL connection from two threads,
which can lose its request while TLS 1.3 session tickets arrive.
"""

import asyncio
import json
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import requests
from websockets.asyncio.client import connect
from websockets.typing import Origin

from conftest import WAIT_SECONDS, Secured, eventually, post, running
from etcd_cluster import issue

WATCH = '{"create_request":{"key":"L2FwcC9h"}}'
PUT = '{"key":"L2FwcC9h"}'


def test_a_malformed_body_is_refused_in_the_forms_of_old_and_new_clients(tmp_path: Path) -> None:
    with running(tmp_path, "--max-request-bytes=1000") as port:
        for body in ["key=a", '{"key":"YQ=="', '{"key":"a b"}', "}", '{"lease":1.5}', '{"a":' * 5000]:
            refused = post(port, "kv/put", body)
            assert (
                refused.status_code == 400 and "no PutRequest" in refused.json()["error"] == refused.json()["message"]
            )
        error = post(port, "watch", "[").json()["error"]
        assert (error["code"], error["grpc_code"], error["http_code"]) == (3, 3, 400)
        assert "--max-request-bytes" in post(port, "kv/put", '{"key":"' + "A" * 1_050_600).json()["message"]
        assert post(port, "../v3beta/kv/put", f"\ufeff{PUT}\r\n").json()["header"]["revision"] == "2"


def test_each_event_is_one_chunk_and_a_disconnect_ends_the_watch(tmp_path: Path) -> None:
    with running(tmp_path) as port:
        with post(port, "watch", WATCH) as watch:
            chunks = watch.iter_content(None)
            assert next(chunks).endswith(b'"created":true}}\n')
            post(port, "kv/put", json.dumps({"key": "L2FwcC9h", "value": "A" * 1_000_000})).raise_for_status()
            assert len(json.loads(next(chunks))["result"]["events"][0]["kv"]["value"]) == 1_000_000
        eventually("the watch ends", lambda: "mvcc_watcher_total 0" in post(port, "../metrics").text)


@pytest.mark.parametrize(
    ("flag", "status"),
    [
        ("--cors=*", 403),
        ("--cors=http://other:1", 403),
        ("--cors=http://page:1", 200),
        ("--enable-grpc-gateway=false", 404),
    ],
)
def test_cve_2018_1098_a_web_page_writes_only_if_its_origin_is_named(tmp_path: Path, flag: str, status: int) -> None:
    with running(tmp_path, flag) as port:
        assert post(port, "kv/put", PUT, headers={"Origin": "http://page:1"}).status_code == status


def test_an_origin_without_a_port_has_the_default_port_of_its_scheme(tmp_path: Path) -> None:
    with running(tmp_path, "--cors=https://page:443") as port:
        assert post(port, "kv/put", PUT, headers={"Origin": "https://page"}).status_code == 200
        assert post(port, "kv/put", PUT, headers={"Origin": "http://page"}).status_code == 403


def test_cve_2018_16886_the_user_is_that_of_the_clients_token_or_certificate(secured: Secured) -> None:
    port, tls = secured.port, {"verify": secured.ca, "cert": (secured.cert, secured.key)}
    assert post(port, "auth/user/get", '{"name":"guest"}', **tls).status_code == 200
    for path, body in [
        ("kv/put", PUT),
        ("lock/lock", '{"name":"L2FwcC9h"}'),
        ("election/observe", '{"name":"L2FwcC9h"}'),
    ]:
        assert post(port, path, body, **tls).status_code == 403
    token = post(port, "auth/authenticate", '{"name":"app","password":"secret"}', **tls).json()["token"]
    context = ssl.create_default_context(cafile=secured.ca)
    context.load_cert_chain(secured.cert, secured.key)
    url = f"wss://127.0.0.1:{port}/v3/watch"

    async def watch_a_put() -> None:
        async with connect(url, ssl=context, subprotocols=["Bearer", token], proxy=None) as watch:
            await watch.send(WATCH)
            assert "canceled" not in json.loads(await watch.recv())["result"]
            assert post(port, "kv/put", PUT, headers={"Authorization": token}, **tls).status_code == 200
            assert json.loads(await watch.recv())["result"]["events"][0]["kv"]["key"] == "L2FwcC9h"

    asyncio.run(asyncio.wait_for(watch_a_put(), WAIT_SECONDS))


def test_a_certificate_without_a_common_name_is_no_user(tmp_path: Path) -> None:
    for name, subject in [("ca", "/CN=ca"), ("server", "/CN=server"), ("client", "/O=clients")]:
        issue(tmp_path, name, subject)
    flags = "--cert-file=server.crt --key-file=server.key --trusted-ca-file=ca.crt --client-cert-auth"
    tls = {"verify": str(tmp_path / "ca.crt"), "cert": (tmp_path / "client.crt", tmp_path / "client.key")}
    with running(tmp_path, *flags.split(), scheme="https") as port:
        root = '{"name":"root","password":"root"}'
        eventually("the feature level", lambda: post(port, "auth/user/add", root, **tls).ok)
        post(port, "auth/user/grant", '{"user":"root","role":"root"}', **tls).raise_for_status()
        post(port, "auth/enable", **tls).raise_for_status()
        # Patroni logs in when it gets this error.
        assert post(port, "kv/put", PUT, **tls).json()["message"] == "etcdserver: user name is empty"


EVERYTHING = '{"key":"AA==","range_end":"AA==","prev_kv":true}'


def fill(port: int, megabytes: int) -> None:
    for n in range(megabytes):
        post(port, "kv/put", json.dumps({"key": f"{n:04}", "value": "AAAA" * 333_333})).raise_for_status()


def test_lists_beyond_the_memory_limit_are_served_beside_unread_ones_that_hold_little(tmp_path: Path) -> None:
    def unsent_megabytes() -> float:
        return float(post(port, "../metrics").text.split('{part="responses"}')[1].split()[0]) / 1e6

    # The budget is 16 MiB.
    with running(tmp_path, "--memory-limit=64MiB") as port:
        fill(port, 20)
        unread = [post(port, "kv/range", EVERYTHING) for _ in range(6)]
        assert [response.status_code for response in unread] == [200] * 6
        listed = post(port, "kv/range", EVERYTHING).json()
        assert [kv["value"] for kv in listed["kvs"]] == ["AAAA" * 333_333] * 20 and listed["count"] == "20"
        assert 0 < unsent_megabytes() < 12
        # A list expires if it stays unread for a minute, so none waits for the others.
        with ThreadPoolExecutor(len(unread)) as pool:
            assert all(pool.map(lambda response: response.json() == listed, unread))
        txn = post(port, "kv/txn", f'{{"success":[{{"request_range":{EVERYTHING}}}]}}').json()
        assert txn["responses"][0]["response_range"]["kvs"] == listed["kvs"]
        assert post(port, "kv/deleterange", EVERYTHING).json()["prev_kvs"] == listed["kvs"]


def test_a_response_above_a_websockets_limit_says_whether_its_request_was_executed(tmp_path: Path) -> None:
    async def call(path: str) -> dict:
        async with connect(f"ws://127.0.0.1:{port}/v3/{path}", proxy=None) as socket:
            await socket.send(EVERYTHING)
            return json.loads(await socket.recv())

    with running(tmp_path, "--memory-limit=64MiB") as port:
        fill(port, 9)
        read, write = (asyncio.run(asyncio.wait_for(call(f"kv/{to}"), WAIT_SECONDS)) for to in ["range", "deleterange"])
        assert read["code"] == 8 and read["message"].endswith("--memory-limit): use POST, or read in pages")
        assert write["code"] == 2 and "the request was executed" in write["message"]
        assert "kvs" not in post(port, "kv/range", EVERYTHING).json()


def test_a_websocket_from_the_members_own_origin_is_served_with_a_certificate(secured: Secured) -> None:
    context = ssl.create_default_context(cafile=secured.ca)
    context.load_cert_chain(secured.cert, secured.key)
    host = f"127.0.0.1:{secured.port}"
    origin = Origin(f"https://{host}")

    async def get_user() -> None:
        async with connect(f"wss://{host}/v3/auth/user/get", ssl=context, origin=origin, proxy=None) as call:
            await call.send('{"name":"guest"}')
            assert "header" in json.loads(await call.recv())

    asyncio.run(asyncio.wait_for(get_user(), WAIT_SECONDS))


def test_the_host_whitelist_does_not_apply_over_tls(tmp_path: Path) -> None:
    with running(tmp_path, "--auto-tls", "--host-whitelist=other", scheme="https") as port:
        url = f"https://127.0.0.1:{port}/version"
        with requests.Session() as session:
            session.trust_env = False
            assert session.get(url, verify=False, timeout=WAIT_SECONDS).status_code == 200
