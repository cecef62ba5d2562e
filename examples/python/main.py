"""Uses Mechi through the package etcd3: a put, a guarded update, a lease, and a watch of all of them.

Usage: python main.py [HOST:PORT]
"""

import sys

import etcd3  # type: ignore[import-untyped]


def main(endpoint: str = "127.0.0.1:2379") -> None:
    host, port = endpoint.rsplit(":", 1)

    # The client stays open until the program ends. Closing it after a watch makes the package print a traceback.
    client = etcd3.client(host, int(port), timeout=30)
    revision = client.put("example/job", "new").header.revision

    # Both workers saw the same revision of the job, so only the first one gets it.
    for worker in ["a", "b"]:
        claimed, _ = client.transaction(
            compare=[client.transactions.mod("example/job") == revision],
            success=[client.transactions.put("example/job", worker)],
            failure=[],
        )
        print(f"worker {worker} claimed the job: {str(claimed).lower()}")

    # A key with a lease is deleted when the lease expires or is revoked.
    lease = client.lease(60)
    client.put("example/worker", "a", lease=lease)
    lease.revoke()

    # A watch from a past revision replays the history in order.
    events, cancel = client.watch_prefix("example/", start_revision=revision)
    for event in events:
        if isinstance(event, etcd3.events.DeleteEvent):
            print("DELETE", event.key.decode())
            break
        print("PUT", event.key.decode(), event.value.decode())
    cancel()


if __name__ == "__main__":
    main(*sys.argv[1:])
