#!/usr/bin/env python3
"""tests/compatibility.py FOLDER: checks that each row "works" of docs/reference/compatibility.md has a passed test.

FOLDER holds the JUnit files of nextest and pytest, at any depth. Prints each row whose test is absent or did not pass.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

PAGE = Path(__file__).resolve().parent.parent / "docs/reference/compatibility.md"
# These rows name an input of the test that generates the page.
GENERATOR = "test_compatibility.py::test_answers_equal_etcds_and_the_page_lists_all_of_its_interface"
INPUTS = {"gateway.txt", "metrics_workload.py"}
NOT_PASSED = {"skipped": "was skipped"} | dict.fromkeys(["failure", "error", "flakyFailure", "flakyError"], "failed")


def outcomes(folder: Path) -> dict[str, str]:
    """The outcome of each test. One with parameters, or one that ran twice, has passed only if all its cases have."""
    found: dict[str, str] = {}
    for file in folder.rglob("*.xml"):
        for case in ElementTree.parse(file).iter("testcase"):
            group, name = case.get("classname", ""), case.get("name", "").partition("[")[0]
            is_python = group.rpartition(".")[2].startswith("test_")
            test = f"{group.replace('.', '/')}.py::{name}" if is_python else f"{group} {name}"
            if found.get(test, "passed") == "passed":
                found[test] = next((NOT_PASSED[child.tag] for child in case if child.tag in NOT_PASSED), "passed")
    return found


def problems(page: str, folder: Path) -> Iterator[str]:
    rows, results = re.findall(r"^\| `(.*?)` \| works \| (.*) \|$", page, re.MULTILINE), outcomes(folder)
    if not rows:
        yield "the page has no row that works"
    for name, link in rows:
        test = link.partition("](")[0].strip("[`")
        test = GENERATOR if test in INPUTS else test
        if results.get(test) != "passed":
            yield f"{name}: {test} {results.get(test, 'did not run')}"


def main() -> int:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    found = list(problems(PAGE.read_text(), Path(sys.argv[1])))
    print(*found, f"{len(found)} problems in {PAGE.name}", sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
