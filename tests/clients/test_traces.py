"""Spans reach an OpenTelemetry collector."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import Queue

import grpc
import pytest

from conftest import WAIT_SECONDS, mechictl, reserve_port, running

TRACE = "0123456789abcdef" * 2


def flags(collector: int) -> list[str]:
    return ["--enable-distributed-tracing", f"--distributed-tracing-address=127.0.0.1:{collector}"]


@pytest.fixture
def collector() -> Iterator[tuple[int, Queue[bytes]]]:
    """Its port, and the requests that it gets."""
    exports: Queue[bytes] = Queue()
    methods = {"Export": grpc.unary_unary_rpc_method_handler(lambda spans, _: exports.put(spans) or b"")}
    service = grpc.method_handlers_generic_handler("opentelemetry.proto.collector.trace.v1.TraceService", methods)
    server = grpc.server(ThreadPoolExecutor(1), [service])
    address = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield address, exports
    server.stop(None)


def test_only_a_sampled_call_is_exported_within_its_clients_trace(tmp_path: Path, collector) -> None:
    address, exports = collector
    names = ["--distributed-tracing-service-name=the-store", "--distributed-tracing-instance-id=the-member"]
    with running(tmp_path, *flags(address), *names) as port:
        mechictl(port, "get", "unsampled")
        put = grpc.insecure_channel(f"127.0.0.1:{port}").unary_unary("/etcdserverpb.KV/Put")
        put(b"\x0a\x06secret", metadata=[("traceparent", f"00-{TRACE}-{TRACE[:16]}-01")])
        export = exports.get(timeout=WAIT_SECONDS)
    for wanted in [bytes.fromhex(TRACE), b"etcdserverpb.KV/Put", b"rpc.grpc.status_code", b"the-store", b"the-member"]:
        assert wanted in export
    assert b"secret" not in export and b"Range" not in export


def test_the_sampling_rate_exports_a_call_that_its_client_did_not_sample(tmp_path: Path, collector) -> None:
    address, exports = collector
    with running(tmp_path, *flags(address), "--distributed-tracing-sampling-rate=1000000") as port:
        grpc.insecure_channel(f"127.0.0.1:{port}").unary_unary("/etcdserverpb.KV/Put")(b"\x0a\x01a")
        assert b"etcdserverpb.KV/Put" in exports.get(timeout=WAIT_SECONDS)


def test_a_member_outlives_failed_exports(tmp_path: Path) -> None:
    with running(tmp_path, *flags(reserve_port()), "--distributed-tracing-sampling-rate=1000000") as port:
        put = grpc.insecure_channel(f"127.0.0.1:{port}").unary_unary("/etcdserverpb.KV/Put")
        # More spans than the queue holds.
        for _ in range(5000):
            put(b"\x0a\x01a")
        assert "panic" not in (tmp_path / f"{port}.log").read_text()
