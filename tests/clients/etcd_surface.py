"""Lists etcd's RPCs, fields, flags, commands and metrics, from its own programs and sources."""

import json
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from conftest import ORACLES

VERSION = "3.7.5"
ETCD = ORACLES / f"etcd-{VERSION}"


@dataclass
class Rpc:
    name: str
    request: str
    response: str
    paths: list[str]


@cache
def module(name: str) -> Path:
    line = ["go", "mod", "download", "-json", f"go.etcd.io/etcd/{name}/v3@v{VERSION}"]
    return Path(json.loads(subprocess.check_output(line, cwd="/"))["Dir"])


def blocks(keyword: str) -> list[tuple[str, str]]:
    """The names and bodies of all services or messages."""
    files = [module("api") / name for name in ["etcdserverpb/rpc.proto", "mvccpb/kv.proto", "authpb/auth.proto"]]
    files += sorted(module("server").glob("etcdserver/api/v3*/*/*.proto"))
    text = re.sub(r"//.*", "", "".join(file.read_text() for file in files))
    return re.findall(rf"^{keyword} (\w+) ?\{{(.*?)^\}}", text, re.MULTILINE | re.DOTALL)


def rpcs() -> Iterator[Rpc]:
    for service, body in blocks("service"):
        for rpc in body.split(" rpc ")[1:]:
            name, request, _returns, response = re.findall(r"\w+", rpc.replace("stream ", ""))[:4]
            yield Rpc(f"{service}.{name}", request, response, re.findall(r'"/v3/(.*)"', rpc))


@cache
def messages() -> dict[str, dict[str, str]]:
    """The type of each field of each message. Only etcd's files have User and Role."""
    return {
        message: {name: kind for kind, name in re.findall(r"(\w+) (\w+) = \d+", body)}
        for message, body in blocks("message")
        if message not in {"User", "Role"}
    }


def help_of(program: Path, *words: str) -> str:
    return subprocess.run([program, *words, "--help"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT).stdout.decode()


def flags() -> list[str]:
    return sorted(set(re.findall(r"^  (--[\w-]+)", help_of(ETCD / "etcd"), re.MULTILINE)))


def commands(program: str, *words: str) -> Iterator[str]:
    lists = re.findall(r"^\w.* [cC]ommands:?\n((?:  .*\n)+)", help_of(ETCD / program, *words), re.MULTILINE)
    if not lists:
        yield " ".join([program, *words])
    for name in sorted(line.split()[0] for line in "".join(lists).splitlines()):
        yield from commands(program, *words, name)


def metrics(scrape: str) -> list[str]:
    """Those of a scrape, and those in the sources: some appear only after their first event."""
    names = set(re.findall(r"^# TYPE (\S+)", scrape, re.MULTILINE))
    for file in module("server").rglob("metrics.go"):
        parts = re.findall(r'Namespace: "(\w+)",\s+Subsystem: "(\w+)",\s+Name: +"(\w+)"', file.read_text())
        names.update(map("_".join, parts))
    return sorted(names)
