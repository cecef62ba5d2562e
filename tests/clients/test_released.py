"""Replays the commands of the last release's manual, and compares exit codes and standard output with that release's.

A session in `tests/released/sessions` is a shell script. A line that begins with `$ ` is a command whose result must
stay the same. After `~ `, numbers and ids may differ. The other lines prepare, and must succeed. JSON may gain fields.

The release's results are in `tests/released/results.jsonl`. To record them, run this file as a program:
`python test_released.py FOLDER`, where the folder has the programs of the release.
"""

import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from conftest import ORACLES, PROGRAMS, TOP, WAIT_SECONDS

RELEASE = "9e4e45b3"
SESSIONS = sorted(path for path in (TOP / "tests/released/sessions").iterdir() if not path.suffix)
RESULTS = TOP / "tests/released/results.jsonl"


@dataclass
class Change:
    """A result that differs from the release's on purpose."""

    command: str  # How the command begins.
    announcement: str  # A text that CHANGELOG.md must have.
    has_other_code: bool = False


CHANGES = [
    Change("~ mechictl downgrade validate 6", "refuse the feature levels 0 to 6", has_other_code=True),
    Change("~ mechictl downgrade enable 6", "refuse the feature levels 0 to 6", has_other_code=True),
    Change("~ mechictl downgrade cancel", "refuse the feature levels 0 to 6", has_other_code=True),
    Change("~ mechictl undo --prefix /config/ --to 3 --yes", "values only on a terminal"),
    Change("~ mechictl undo --prefix /config/ --from", "only creates what is missing", has_other_code=True),
    Change("$ mechictl get /config/replicas", "only creates what is missing"),
    Change("~ mechictl undo --prefix /registry/", "matches no key", has_other_code=True),
    Change("~ mechictl security status", "names the clients that a fix"),
    Change("~ mechictl migrate check", "steps include Patroni"),
    Change("$ mechi-control test --seeds 2 --faults stall", "verdict `incomplete`", has_other_code=True),
    Change("$ mechi-control test --seeds 2 --jobs 2", "verdict `incomplete`", has_other_code=True),
]

# What the manual shows, and no session replays.
NOT_REPLAYED = {
    "mechi-control demo": "narrates until it is interrupted",
    "mechi-control node": "needs root and containers",
    "mechi-control test --confirm-on": "needs a Kubernetes cluster",
    "mechi-control up --advertise-address": "is for real nodes",
    "mechi-control up --node-dir": "is for real nodes",
    "mechi-control up --real-node": "needs root and containers",
    "mechi-control up --service-network": "is for real nodes",
    "mechictl check datascale": "prints a measurement",
}

# A program with its arguments. A container may be named `mechi`, too.
INVOCATION = r"(?:^|[ (/])(mechi|mechictl|mechi-control) (?!mechi)([^|&;\n]+)"

# The commands that have subcommands.
GROUPS = "alarm auth backup certs check downgrade endpoint lease member migrate quota role security snapshot user"

# The flags that every command of mechictl has; the session `certificates` replays them.
CONNECTION_FLAGS = {"--endpoints", "--cacert", "--cert", "--key"}


@dataclass
class Result:
    command: str
    output: str
    code: int


def without_numbers(output: str) -> str:
    """Replaces each number or id, with its unit, by `#`. The widths of a table's columns vary with them."""
    output = re.sub(r"mechi1\.\S+", "#", output)
    output = re.sub(r"(?<![\w.])[\w.+:-]*\d[\w.+:µ-]*( (?:[kKMG]i?)?B\b)?", "#", output)
    output = re.sub(r"-{2,}", "--", output)
    return re.sub(r" *(\n|$)", r"\1", re.sub(r" {2,}", " ", output))


def shape(value: Any) -> Any:
    """JSON in which numbers, and texts with numbers, are `#`."""
    if isinstance(value, dict):
        return {key: shape(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [shape(inner) for inner in value]
    if isinstance(value, str):
        return without_numbers(value)
    return value if value is None or isinstance(value, bool) else 0


def documents(output: str) -> list[Any] | None:
    """The JSON on each line, if that is what the output is."""
    try:
        parsed = [json.loads(line) for line in output.splitlines()]
    except ValueError:
        return None
    return parsed if parsed and all(isinstance(document, dict | list) for document in parsed) else None


def normalised(command: str, output: str) -> str:
    if command.startswith("$ "):
        return output
    if parsed := documents(output):
        return "".join(json.dumps(shape(document), sort_keys=True) + "\n" for document in parsed)
    return without_numbers(output)


def run(session: Path, programs: Path, home: Path) -> list[Result]:
    lines = session.read_text().splitlines()
    script = ["set -e", "ip link set lo up", f"source {shlex.quote(str(session.with_name('common.sh')))}"]
    commands = []
    for line in lines:
        if line.startswith(("$ ", "~ ")):
            result = f"results/{len(commands)}"
            script.append(f"code=0; {{ {line[2:]}; }} >{result}.out </dev/null || code=$?; echo $code >{result}.code")
            commands.append(line)
        else:
            script.append(line)

    (home / "results").mkdir()
    namespaces = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
    path = f"{programs}:{ORACLES}/etcd-3.7.5:{os.environ['PATH']}"
    environment = {"HOME": str(home), "PATH": path}
    line = [*namespaces, "bash", "-o", "pipefail", "-c", "\n".join(script)]
    subprocess.run(line, cwd=home, env=environment, stdout=sys.stderr, timeout=2 * WAIT_SECONDS, check=True)

    results = []
    for number, command in enumerate(commands):
        output = (home / f"results/{number}.out").read_text().replace(str(home), "$HOME")
        code = int((home / f"results/{number}.code").read_text())
        results.append(Result(command, normalised(command, output), code))
    return results


def recorded(session: Path) -> list[Result]:
    lines = RESULTS.read_text().splitlines()
    rows = [json.loads(line) for line in lines]
    return [Result(row["command"], row["output"], row["code"]) for row in rows if row["session"] == session.name]


def extends(new: Any, old: Any) -> bool:
    """Whether JSON has all that older JSON had."""
    if isinstance(new, dict) and isinstance(old, dict):
        return all(key in new and extends(new[key], inner) for key, inner in old.items())
    if isinstance(new, list) and isinstance(old, list):
        return len(new) == len(old) and all(map(extends, new, old, strict=True))
    return new == old


def keeps(new: Result, old: Result) -> bool:
    if new.code != old.code:
        return False
    old_documents = documents(old.output)
    return extends(documents(new.output), old_documents) if old_documents else new.output == old.output


@pytest.mark.parametrize("session", SESSIONS, ids=lambda session: session.name)
def test_scripts_see_what_the_last_release_showed_them(session: Path, tmp_path: Path) -> None:
    today, released = run(session, PROGRAMS, tmp_path), recorded(session)
    assert [result.command for result in released] == [result.command for result in today], "record the results"

    wrong = []
    for new, old in zip(today, released, strict=True):
        difference = f"{old.command}\n{RELEASE}: {old.code}\n{old.output}today: {new.code}\n{new.output}"
        change = next((change for change in CHANGES if old.command.startswith(change.command)), None)
        if change is None:
            if not keeps(new, old):
                wrong.append(difference)
        elif keeps(new, old) or (new.code != old.code) != change.has_other_code:
            wrong.append(f"CHANGES is wrong about {difference}")
    assert not wrong, "\n\n".join(wrong)


def test_the_changelog_names_each_changed_result() -> None:
    changelog = " ".join((TOP / "CHANGELOG.md").read_text().split())
    assert [change for change in CHANGES if change.announcement not in changelog] == []


def invocations(text: str) -> set[str]:
    """Each subcommand of Mechi's programs in shell text, alone and with each of its long flags."""
    text = re.sub(r"(^|\s)# .*|sudo -u \S+", "", text, flags=re.MULTILINE)

    found = set()
    for program, rest in re.findall(INVOCATION, text, re.MULTILINE):
        words = rest.split(" -- ")[0].split()
        names = [word for word in words if re.fullmatch(r"[a-z][a-z-]*", word)]
        starts_member = program == "mechi" and rest.startswith("-")
        if not names or starts_member:
            continue

        command = " ".join([program, *names[: 2 if names[0] in GROUPS.split() else 1]])
        flags = {word.split("=")[0] for word in words if re.match(r"--[a-z]", word)}
        if program == "mechictl":
            flags -= CONNECTION_FLAGS
        found |= {command} | {f"{command} {flag}" for flag in flags}
    return found


def test_the_sessions_have_the_commands_of_the_manual() -> None:
    git = ["git", "-C", str(TOP)]
    if subprocess.run([*git, "cat-file", "-e", RELEASE], check=False).returncode != 0:
        pytest.skip("needs the repository's history")
    pages = subprocess.check_output([*git, "grep", "-h", "", RELEASE, "--", "*.md"], text=True)
    blocks = re.findall(r"^ *```(sh|console)\n(.*?)^ *```", pages, re.DOTALL | re.MULTILINE)
    lines = [line for kind, block in blocks for line in block.splitlines() if kind == "sh" or "$ " in line]
    shown = invocations("\n".join(lines))
    assert len(shown) > 5, "the manual's commands were not found"

    replayed = invocations("\n".join(path.read_text() for path in SESSIONS))
    assert sorted(command for command in shown - replayed if not command.startswith(tuple(NOT_REPLAYED))) == []


def record(programs: Path) -> None:
    rows = []
    for session in SESSIONS:
        with tempfile.TemporaryDirectory() as home:
            results = run(session, programs, Path(home))
        rows += [json.dumps({"session": session.name} | vars(result)) + "\n" for result in results]
    RESULTS.write_text("".join(rows))


if __name__ == "__main__":
    record(Path(sys.argv[1]).resolve())
