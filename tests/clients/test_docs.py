"""tests/docs.py reports each kind of mistake in a manual, and accepts a correct one."""

import runpy

import pytest

from conftest import TOP

problems = runpy.run_path(str(TOP / "tests/docs.py"))["problems"]
# Not spelled out below, since the check also reads this file.
DOCS = "docs/"
PAGE = f"{DOCS}a.md"
LONG = "word " * 25
MANUAL = {f"{DOCS}README.md": "[a](a.md)", PAGE: "# The `--flag`, twice\n# Same\n# Same\n```sh\n# comment\n```\n"}


def test_a_correct_manual_has_no_problems():
    page = f"[a]({PAGE}#the---flag-twice) [b]({PAGE}#same-1) [c]({DOCS}) `[d](code)`\n| {LONG} |\n[{LONG}]({PAGE})."
    code = f"// {PAGE}#same, https://example.com/{DOCS}other.md"
    assert list(problems(MANUAL | {"README.md": f"{page}\n```\n{LONG} [e](code)\n```", "lib.rs": code})) == []


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("README.md", "[a\nwrapped link](gone.md)", "README.md:2: the link to gone.md is broken"),
        ("README.md", "[a]: ../outside.md", "README.md:1: the link to ../outside.md is broken"),
        ("README.md", '<img src="gone.svg">', "README.md:1: the link to gone.svg is broken"),
        ("README.md", f"[a]({PAGE}#comment)", f"README.md:1: the link to {PAGE}#comment is broken"),
        ("README.md", "[a](#gone)", "README.md:1: the link to README.md#gone is broken"),
        ("README.md", LONG, "README.md:1: 125 columns, more than 120"),
        ("build", f'cp "$top/{DOCS}gone.md" .', f"build:1: {DOCS}gone.md does not exist"),
        (f"{DOCS}b.md", "", f"{DOCS}b.md: {DOCS}README.md does not link to it"),
    ],
)
def test_a_mistake_is_reported_with_its_place(name, text, problem):
    assert list(problems(MANUAL | {name: text})) == [problem]
