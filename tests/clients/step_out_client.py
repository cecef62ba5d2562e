"""etcd3 holds a lock, watches all keys, and writes and reads, until its input ends.

It takes its endpoints and the TTL of its lease. tests/tests/it/step_out.rs describes and judges its output.
"""

import os
import sys
import threading
import time
from collections.abc import Callable

import etcd3

endpoints, ttl = sys.argv[1], int(sys.argv[2])
client = etcd3.client(*f"ipv4:{endpoints}".rsplit(":", 1), timeout=5)
lock = client.lock("python", ttl)
next_revision = 1


def report(line: str) -> None:
    # One write for each line, so that the lines of the threads do not mix.
    os.write(1, f"{line}\n".encode())


def watch() -> None:
    """The library resumes no watch by itself."""
    global next_revision
    responses, _ = client.watch_response(b"\0", range_end=b"\0", start_revision=next_revision)
    for response in responses:
        for event in response.events:
            report(f"event {response.header.member_id} {event.mod_revision}")
            next_revision = event.mod_revision + 1


def renew() -> None:
    report(f"renewal {lock.refresh()[0].header.member_id}")
    time.sleep(ttl / 3)


def call() -> None:
    report(f"call {client.put('python', '').header.member_id}")
    report(f"call {client.get_response('python').header.member_id}")


def repeat(step: Callable[[], None]) -> None:
    while True:
        try:
            step()
        except Exception as error:
            report(f"error {step.__name__}: {' '.join(repr(error).split())}")
        time.sleep(0.1)


assert lock.acquire()
for step in [watch, renew, call]:
    threading.Thread(target=repeat, args=[step], daemon=True).start()
sys.stdin.read()
