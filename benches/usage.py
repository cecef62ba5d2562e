"""Measures `mechictl du` on a million keys, and the share of the accounting in a put. Needs Python and valgrind.

python3 benches/usage.py target/dist
"""

import argparse
import base64
import http.client
import json
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

BATCH = 2_000
ACCOUNTING = ("traffic::Traffic::record", "traffic::Folders::of")
LAYOUTS: dict[str, Callable[[int], str]] = {
    "20 resources in 1,000 namespaces": lambda n: f"/registry/resource-{n % 20}/namespace-{n // 20 % 1000}/object-{n}",
    "a folder for each key": lambda n: f"/users/{n * 7919 % 1_000_003}/profile",
}


def time_du(programs: Path, keys: int, key: Callable[[int], str]) -> float:
    """The slowest of five runs, in seconds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    flags = f"""--listen-client-urls={url} --advertise-client-urls={url} --listen-peer-urls=http://127.0.0.1:0
        --unsafe-no-fsync --max-txn-ops={BATCH} --log-level=error"""
    ctl = [str(programs / "mechictl"), f"--endpoints={url}", "--command-timeout=60s"]
    with (
        tempfile.TemporaryDirectory() as home,
        subprocess.Popen([programs / "mechi", *flags.split()], cwd=home) as member,
    ):
        try:
            subprocess.check_output([*ctl, "get", "key"])
            gateway, value = http.client.HTTPConnection("127.0.0.1", port), base64.b64encode(b"v" * 100).decode()
            for first in range(0, keys, BATCH):
                names = (base64.b64encode(key(n).encode()).decode() for n in range(first, min(keys, first + BATCH)))
                puts = [{"request_put": {"key": name, "value": value}} for name in names]
                gateway.request("POST", "/v3/kv/txn", json.dumps({"success": puts}))
                assert json.load(gateway.getresponse())["succeeded"]
            used = json.loads(subprocess.check_output([*ctl, "endpoint", "status", "-wjson"]))[0]["Status"]
            slowest = 0.0
            for _ in range(5):
                began = time.monotonic()
                tree = json.loads(subprocess.check_output([*ctl, "du", "-wjson"]))
                slowest = max(slowest, time.monotonic() - began)
                # An empty store reports 20 KiB.
                assert (tree["keys"], tree["live_bytes"] + 20_480) == (keys, used["dbSizeInUse"])
            return slowest
        finally:
            member.kill()


def accounting_share(profile: Path) -> float:
    """The instructions within calls of the accounting, in percent of all in a profile of callgrind."""
    names: dict[str, str] = {}
    called, within, total = "", 0, 0
    lines = iter(profile.read_text().splitlines())
    for line in lines:
        field, _, rest = line.partition("=")
        if field in ("fn", "cfn"):
            number, _, name = rest.partition(" ")
            called = names.setdefault(number, name).replace("<", "").replace(">", "")
        elif field == "calls" and called.endswith(ACCOUNTING):
            within += int(next(lines).split()[-1])
        elif line.startswith(("totals:", "summary:")):
            total = int(line.split()[1])
    assert within > 0, f"{profile} has no call of the accounting: the program needs its symbols"
    return 100 * within / total


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the folder with optimised mechi, mechictl and instructions")
    parser.add_argument("--keys", type=int, default=1_000_000, help="keys for du")
    arguments = parser.parse_args()
    programs = arguments.programs.resolve()
    for layout, key in LAYOUTS.items():
        print(f"du, {arguments.keys} keys, {layout}: {time_du(programs, arguments.keys, key):.2f} s", flush=True)
    with tempfile.TemporaryDirectory() as out:
        subprocess.run([programs / "instructions", f"--mechi={programs}/mechi", f"--out={out}"], check=True)
        for profile in sorted(Path(out).glob("callgrind.put*")):
            print(f"accounting in {profile.name}: {accounting_share(profile):.2f} %")


if __name__ == "__main__":
    main()
