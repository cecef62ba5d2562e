"""Runs the commands of kubectl/script.txt, and compares their output.

A line with `$` is a command, and the lines below it are what the same command printed against kube-apiserver 1.37.3.
Times, ages and generated values are masked. A command with `>` only prepares or waits, and must succeed.
"""

import re
from pathlib import Path

from plane import UNENFORCED, up

FOLDER = Path(__file__).with_name("kubectl")
MASKS = {
    r"[0-9a-f]{8}-[-0-9a-f]{27}": "UID",
    r"\d{4}-\d\d-\d\dT[\d:.]+Z": "TIME",
    r"\b(\d+m)?\d+[sm]\b(?=  |$)": "AGE",
    r'(?i)(resource ?Version"?: +)"?\d+"?': r"\1N",
    r"\b10\.\d+\.\d+\.\d+": "IP",
    r"[ \t]+": " ",
    r" $": "",
}


def masked(output: str) -> str:
    for pattern, mask in MASKS.items():
        output = re.sub(pattern, mask, output, flags=re.MULTILINE)
    return output.strip()


def test_kubectl_prints_what_it_prints_against_kubernetes(tmp_path: Path) -> None:
    steps = re.findall(r"^([$>]) (.*)\n((?:[^$>].*\n|\n)*)", (FOLDER / "script.txt").read_text(), re.MULTILINE)
    assert sum(mark == "$" for mark, _, _ in steps) >= 80
    with up(tmp_path, UNENFORCED) as plane:
        for mark, command, expected in steps:
            done = plane.run(command, FOLDER)
            if mark == "$":
                assert masked(done.stdout) == expected.strip(), command
            else:
                assert done.returncode == 0, f"{command}: {done.stdout}"
