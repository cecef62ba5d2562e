"""Takes a cluster through the events that etcd's metrics count, and checks that the metrics leave zero."""

import re
from pathlib import Path

import requests

from conftest import WAIT_SECONDS, eventually, mechictl, post, reserve_port, running

FLAGS = ["--metrics=extensive", "--snapshot-log-bytes=1MiB", "--store-flush-interval=100ms", "--election-timeout=3000"]


def above_zero(port: int) -> set[str]:
    samples = re.findall(r"^(\w+).* (\S+)$", post(port, "../metrics").text, re.MULTILINE)
    return {name.removesuffix("_count") for name, value in samples if float(value) > 0}


def peer_flags(url: str) -> list[str]:
    return [*FLAGS, f"--listen-peer-urls={url}", f"--initial-advertise-peer-urls={url}"]


def use_keys_and_leases(port: int) -> None:
    for _ in range(8):
        mechictl(port, "put", "large", value=b"x" * 1_000_000)
    for line in [
        'lease/grant {"ID":1,"TTL":600}',
        'lease/grant {"ID":2,"TTL":1}',
        'lease/keepalive {"ID":1}',
        'kv/txn {"success":[{"request_put":{"key":"YQ=="}},{"request_delete_range":{"key":"Yg=="}}]}',
        'kv/compaction {"revision":5,"physical":true}',
        "maintenance/hash",
        'maintenance/alarm {"action":"ACTIVATE","alarm":"NOSPACE","memberID":1}',
    ]:
        assert "header" in post(port, *line.split()).text, line
    for probe in ["health", "health?exclude=NOSPACE", "readyz"]:
        requests.get(f"http://127.0.0.1:{port}/{probe}", timeout=WAIT_SECONDS)


def move_metrics(home: Path, wanted: set[str]) -> None:
    first_url, second_url = (f"http://127.0.0.1:{reserve_port()}" for _ in range(2))
    with running(home, *peer_flags(first_url)) as first, post(first, "watch", '{"create_request":{"key":"YQ=="}}'):
        use_keys_and_leases(first)
        eventually("a snapshot", lambda: "etcd_disk_backend_snapshot_duration_seconds" in above_zero(first))
        added = post(first, "cluster/member/add", f'{{"peerURLs":["{second_url}"],"isLearner":true}}').json()
        promotion = f'{{"ID":{added["member"]["ID"]}}}'
        assert not post(first, "cluster/member/promote", promotion).ok
        joining = [
            "--name=b",
            "--initial-cluster-state=existing",
            f"--initial-cluster=default={first_url},b={second_url}",
        ]
        with running(home, *peer_flags(second_url), *joining) as second:
            seen = above_zero(second)
            eventually("the promotion", lambda: post(first, "cluster/member/promote", promotion).ok)
            slow = {"etcd_debugging_server_lease_expired_total", "etcd_network_peer_round_trip_time_seconds"}
            eventually("an expiry and a probe", lambda: slow <= above_zero(first))
            seen |= above_zero(first)

        def have_all_moved() -> bool:
            seen.update(above_zero(first))
            return wanted <= seen

        eventually(lambda: f"neither above zero nor in compatibility.txt: {sorted(wanted - seen)}", have_all_moved)
