"""Compares Mechi with etcd, and generates docs/reference/compatibility.md; MECHI_UPDATE=1 writes it.

A row works if this test has seen it work. Every other row must be in compatibility.txt, with its test or its gap.
tests/compatibility.py checks that those tests have passed.
"""

import json
import os
import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any

import etcd_surface as etcd
from conftest import TOP, post, running
from metrics_workload import move_metrics

PAGE = TOP / "docs/reference/compatibility.md"
HEAD = f"""\
# Compatibility with etcd

This page lists the [RPCs](#rpcs), [fields](#fields), [flags](#flags), [commands](#commands) and [metrics](#metrics)
of etcd {etcd.VERSION}, each with its state in Mechi. The flags are those that `etcd --help` lists. `--config-file`,
`--version` and `--help` have no rows, but Mechi has them too. A flag with *no effect* is accepted and ignored.
[Differences](differences.md) describes where Mechi behaves differently on purpose.

A row says *works* only if it names a test. `./test --full` fails unless that test has run and passed. Rows that link to
gateway.txt or metrics_workload.py are checked by the test that generates this page, which uses those two files.
To generate the page again, run `MECHI_UPDATE=1 tests/clients/run -k compatibility`.
"""
# The sources of the Rust test programs, by nextest's binary id.
SOURCES = {"mechi-tests::it": "tests/tests/it", "mechi-server": "server/src"}
SCRIPT_TEST = "mechi-tests::it mechictl::mechictl_equals_etcdctl"
Verdicts = dict[str, tuple[str, str]]


def seen_with(file: str) -> tuple[str, str]:
    return "works", f"[{file}](../../tests/clients/{file})"


def file_of(test: str) -> str:
    if ".py::" in test:
        return f"tests/clients/{test.split('::')[0]}"
    program, path = test.split()
    modules = path.split("::")[:-1]
    # The innermost modules may be inline.
    folders = ["/".join([SOURCES[program], *modules[:depth]]) for depth in range(len(modules), 0, -1)]
    return next(file for folder in folders for file in [f"{folder}.rs", f"{folder}/mod.rs"] if (TOP / file).exists())


def script_runs(command: str) -> bool:
    """Whether a call in the script of SCRIPT_TEST runs this command of etcdctl, and not only its help."""
    wanted = command.split()[1:]
    for call in re.findall(r"^[\w.]+: (.*)", (TOP / "tests/tests/it/mechictl/script.txt").read_text(), re.MULTILINE):
        # Variables and flags may come first.
        words = [word for word in call.split() if "=" not in word]
        if words[: len(wanted)] == wanted and not {"-h", "--help"} & set(words):
            return True
    return False


def answer(port: int, line: str) -> tuple[int, list[Any]]:
    """The status and the first two messages, without what differs between runs."""

    def common(fields: dict[str, object]) -> dict[str, object]:
        varying = {"raft_term", "clientURLs", "error", *(["TTL"] if "grantedTTL" in fields else [])}
        return {name: value for name, value in fields.items() if name not in varying}

    with post(port, *line.split(" ", 1)) as response:
        return response.status_code, [json.loads(text, object_hook=common) for text in islice(response.iter_lines(), 2)]


def fields_in(message: str, value: Any) -> Iterator[str]:
    for item in value if isinstance(value, list) else [value]:
        for name, kind in etcd.messages().get(message, {}).items():
            camel_case = re.sub("_(.)", lambda match: match[1].upper(), name)
            if (inner := item.get(name, item.get(camel_case))) is not None:
                yield f"{message}.{name}"
                yield from fields_in(kind, inner)


def compared(ours: int, theirs: int) -> Iterator[str]:
    """Sends the same requests to both servers. Yields the RPCs and fields of those that succeeded."""
    rpcs = {path: rpc for rpc in etcd.rpcs() for path in rpc.paths}
    for line in Path(__file__).with_name("gateway.txt").read_text().splitlines()[1:]:
        status, responses = answer(ours, line)
        assert (status, responses) == answer(theirs, line), line
        path, *requests = line.split()
        if status == 200:
            yield rpcs[path].name
            yield from fields_in(rpcs[path].request, list(map(json.loads, requests)))
            yield from fields_in(rpcs[path].response, [response.get("result", response) for response in responses])


@cache
def flag_effects() -> dict[str, str]:
    table = (TOP / "server/src/config/table.rs").read_text()
    return {f"--{name}": effect for name, effect in re.findall(r'flag\(\w+, "(.*?)".*, (Acts|Inert|Refused)', table)}


def verdict(name: str, seen: Verdicts) -> tuple[str, str] | None:
    for line in Path(__file__).with_name("compatibility.txt").read_text().splitlines():
        patterns, *said = line.split(" | ")
        if line.startswith("#") or not any(fnmatchcase(name, pattern) for pattern in patterns.split(", ")):
            continue
        state, reason = said
        if name.startswith("--") and state != "differs":
            assert (flag_effects()[name] == "Acts") == (state in ("works", "untested")), f"{name} is not {state!r}"
        if state != "works":
            return state, reason
        assert reason != SCRIPT_TEST or script_runs(name), f"no line of script.txt runs {name}"
        return state, f"[`{reason}`](../../{file_of(reason)})"
    return seen.get(name)


def page_of(sections: dict[str, list[str]], seen: Verdicts) -> str:
    verdicts = {name: verdict(name, seen) for names in sections.values() for name in names}
    missing = ", ".join(name for name, found in verdicts.items() if not found)
    assert not missing, f"neither seen to work nor in compatibility.txt with a gap or a test: {missing}"
    page = HEAD
    for title, names in sections.items():
        page += f"\n## {title}\n\n| name | state | test or reason |\n| --- | --- | --- |\n"
        page += "".join(f"| `{name}` | {' | '.join(verdicts[name] or ())} |\n" for name in names)
    return page


def test_answers_equal_etcds_and_the_page_lists_all_of_its_interface(tmp_path: Path) -> None:
    with running(tmp_path) as ours, running(tmp_path, "--metrics=extensive", program=etcd.ETCD / "etcd") as theirs:
        seen = dict.fromkeys(compared(ours, theirs), seen_with("gateway.txt"))
        metrics = etcd.metrics(post(theirs, "../metrics").text)
    unlisted = {name for name in metrics if not verdict(name, {})}
    move_metrics(tmp_path, unlisted)
    seen |= dict.fromkeys(unlisted, seen_with("metrics_workload.py"))
    sections = {
        "RPCs": [rpc.name for rpc in etcd.rpcs()],
        "Fields": [f"{message}.{field}" for message, fields in etcd.messages().items() for field in fields],
        "Flags": etcd.flags(),
        "Commands": ["etcd gateway", "etcd grpc-proxy", *etcd.commands("etcdctl"), *etcd.commands("etcdutl")],
        "Metrics": metrics,
    }
    page = page_of(sections, seen)
    if os.environ.get("MECHI_UPDATE"):
        PAGE.write_text(page)
    assert PAGE.read_text() == page
