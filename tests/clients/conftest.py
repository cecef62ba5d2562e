"""The harness: starts processes and members, waits, reserves ports, and sizes the tests."""

import os
import select
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import requests

TOP = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ.get("MECHI_PROGRAMS", TOP / "target/debug"))
MECHI = TOP / os.environ.get("MECHI_BIN", PROGRAMS / "mechi")
ORACLES = Path(os.environ["MECHI_ORACLES"])
WAIT_SECONDS = 120
# 0 in `./test --full`, and the value of `--scale` in `./test --long`.
SCALE = int(os.environ.get("MECHI_TEST_SCALE", 0))
# Repeats one run of a randomised test.
CHOSEN_SEED = int(os.environ["MECHI_TEST_SEED"]) if "MECHI_TEST_SEED" in os.environ else None
# For tests that need a stable leader. With the default timeout, a busy machine causes elections.
NO_ELECTIONS = ["--heartbeat-interval=300", "--election-timeout=3000"]
# A member without a quorum already logs "serving client traffic", and then serves only snapshots.
READY = "ready to serve client requests"
RESERVED: list[socket.socket] = []


def scaled(short: int, long: int) -> int:
    """A number of rounds or seeds: `short`, or in the long tier `long` times its scale."""
    return long * SCALE if SCALE else short


def fixed(short: int, long: int) -> int:
    """An amount that the scale does not multiply, such as a size of data: `short`, or in the long tier `long`."""
    return long if SCALE else short


def needs(*programs: str, source: str) -> pytest.MarkDecorator:
    """Marks a test that needs programs which tests/oracles.sh cannot fetch."""
    missing = [program for program in programs if not shutil.which(program)]
    return pytest.mark.skipif(bool(missing), reason=f"needs {' and '.join(missing)} ({source})")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def record_or_fail_skip() -> Generator[None, Any, Any]:
    """Appends a skip to the file MECHI_SKIPS, from which ./test prints its summary. Without that variable, it fails."""
    report = yield
    if report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if skips := os.environ.get("MECHI_SKIPS"):
            with open(skips, "a") as file:
                file.write(f"{report.nodeid}: {reason}\n")
        else:
            report.outcome, report.longrepr = "failed", f"{reason}; a skip fails unless MECHI_SKIPS names a file"
    return report


pytest_runtest_makereport = pytest_make_collect_report = record_or_fail_skip


def mechictl(port: int, *words: str, value: bytes = b"") -> str:
    line = [PROGRAMS / "mechictl", f"--endpoints=127.0.0.1:{port}", f"--command-timeout={WAIT_SECONDS}s", *words]
    return subprocess.check_output(line, input=value).decode()


def post(port: int, path: str, body: str = "", **options: Any) -> requests.Response:
    url = f"{'https' if 'cert' in options else 'http'}://127.0.0.1:{port}/v3/{path}"
    return requests.post(url, data=body.encode(), stream=True, timeout=WAIT_SECONDS, **options)


def reserve_port() -> int:
    """A port that no other test and no outgoing connection gets until pytest ends.

    A bound socket that does not listen holds it. Servers bind it with SO_REUSEADDR.
    """
    kept = socket.socket()
    RESERVED.append(kept)
    kept.bind(("127.0.0.1", 0))
    # After binding, so that the port is not one that another process has reserved.
    kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return kept.getsockname()[1]


def eventually(what: str | Callable[[], str], holds: Callable[[], Any]) -> Any:
    """Returns the first true result of `holds`. `what` describes it after a timeout."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (found := holds()):
        assert time.monotonic() < deadline, what() if callable(what) else what
        time.sleep(0.1)
    return found


class Process(subprocess.Popen):
    """A program in the background. Its errors are appended to `log`. The end of `with` sends it the signal `ending`."""

    def __init__(self, line: list[Any], log: Path | None = None, ending: int = signal.SIGKILL, **options: Any) -> None:
        self.log, self.ending = log, ending
        with log.open("ab") if log else nullcontext() as errors:
            self.log_offset = errors.tell() if errors else 0
            super().__init__(line, **{"stderr": errors} | options)

    def __exit__(self, *error: Any) -> None:
        try:
            self.stop(self.ending)
        finally:
            self.kill()
            super().__exit__(*error)

    def stop(self, how: int = signal.SIGTERM) -> int:
        """Returns the exit code."""
        self.send_signal(how)
        return self.wait(WAIT_SECONDS)

    def logged(self) -> str:
        """The log since this start."""
        return self.log.read_bytes()[self.log_offset :].decode(errors="replace") if self.log else ""

    def until(self, what: str, holds: Callable[[], Any]) -> Any:
        """Like `eventually`, but fails with the end of the log, and at once if the program has ended."""

        def check() -> Any:
            code, found = self.poll(), holds()
            assert found or code is None, f"{what}, but it has ended with {code}: {self.logged()[-3000:]}"
            return found

        return eventually(lambda: f"{what}: {self.logged()[-3000:]}", check)

    def says(self, text: str) -> None:
        self.until(f"{self.log} says {text!r}", lambda: text in self.logged())

    def first_line(self) -> str:
        """Of the output, which must be a pipe with text."""
        self.until("it prints a line", lambda: select.select([self.stdout], [], [], 0)[0])
        line = self.stdout.readline().strip()
        assert line, self.logged()[-3000:]
        return line


def start_member(home: Path, port: int, *flags: str, program: Path = MECHI, scheme: str = "http") -> Process:
    """Its directory and its log are named after its client port."""
    url = f"{scheme}://127.0.0.1:{port}"
    urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--listen-peer-urls=http://127.0.0.1:0"]
    return Process([program, f"--data-dir={port}", "--bcrypt-cost=4", *urls, *flags], home / f"{port}.log", cwd=home)


@contextmanager
def running(home: Path, *flags: str, program: Path = MECHI, scheme: str = "http") -> Iterator[int]:
    """Runs one member, and yields its client port once it serves."""
    port = reserve_port()
    with start_member(home, port, *flags, program=program, scheme=scheme) as member:
        member.says("serving client traffic")
        yield port


@dataclass
class Secured:
    """A member that requires client certificates, and the password `secret` of `app`, who owns /app/."""

    port: int
    ca: str
    cert: str
    key: str


@pytest.fixture
def secured(tmp_path: Path) -> Iterator[Secured]:
    for line in ["init", "add-member m --hosts 127.0.0.1", "add-client guest"]:
        subprocess.run([PROGRAMS / "mechi", "certs", *line.split()], cwd=tmp_path, check=True, capture_output=True)
    own, client = "certs/members/m", f"{tmp_path}/certs/clients/guest"
    flags = f"--cert-file={own}/server.crt --key-file={own}/server.key --trusted-ca-file={own}/clients-ca.crt"
    with running(tmp_path, *flags.split(), "--client-cert-auth", scheme="https") as port:
        member = Secured(port, f"{client}/members-ca.crt", f"{client}/client.crt", f"{client}/client.key")
        tls = [f"--endpoints=127.0.0.1:{port}", f"--cacert={member.ca}", f"--cert={member.cert}", f"--key={member.key}"]
        limits = [f"--dial-timeout={WAIT_SECONDS}s", f"--command-timeout={WAIT_SECONDS}s"]
        first = [PROGRAMS / "mechictl", *tls, *limits, "user", "add", "root:root"]
        eventually("the feature level allows users", lambda: subprocess.run(first).returncode == 0)
        for line in [
            "user add guest --no-password",
            "user add app:secret",
            "role add app",
            "role grant-permission app readwrite /app/ --prefix",
            "user grant-role app app",
            "auth enable",
        ]:
            subprocess.run([PROGRAMS / "mechictl", *tls, *limits, *line.split()], check=True, capture_output=True)
        yield member
