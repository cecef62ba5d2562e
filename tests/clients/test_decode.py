"""`mechictl get --decode`."""

import json
from pathlib import Path

import yaml

import kubernetes_schema
from conftest import TOP, mechictl, running


def decoded(home: Path, values: list[bytes]) -> list[object]:
    with running(home) as port:
        for number, value in enumerate(values):
            mechictl(port, "put", f"/{number:04}\n---", value=value)
        printed = mechictl(port, "get", "--decode", "--prefix", "/")
        assert printed.replace("\n", "").isprintable()
        return list(yaml.load_all(printed, yaml.CSafeLoader))


def test_the_table_of_fields_is_current() -> None:
    assert (TOP / "proto/kubernetes/src/messages.txt").read_text() == kubernetes_schema.table()


def test_a_full_object_of_every_kind_equals_its_json_by_kubernetes(tmp_path: Path) -> None:
    samples = sorted((kubernetes_schema.module("api") / "testdata/HEAD").glob("*.pb"))
    # Not stored: options of requests, discovery, and answers.
    samples = [file for file in samples if not file.stem.endswith(("Options", ".Status", ".WatchEvent"))]
    samples = [file for file in samples if not file.stem.startswith("core.v1.API")]
    assert len(samples) > 150
    for file, found in zip(samples, decoded(tmp_path, [file.read_bytes() for file in samples]), strict=True):
        assert found == json.loads(file.with_suffix(".json").read_text()), file.name


def test_json_text_and_unreadable_values_lose_nothing(tmp_path: Path) -> None:
    strings = ["", "no", "1_0", "0o7", "2026-01-01", "a: b", "a\n---\nb\n\n", " a\nb", "a\r\nb\r\n", "\x1b[2J", "é"]
    document = {
        "strings": [*strings, "a\u202e\x9b\x7f\nb"],
        "numbers": [2**64 - 1, -1, 0.5],
        "empty": [{}, [], None],
        "invisible\u202e": ["a\u202eb", "a\U000e0041\nb", "a\xa0b"],
        "on": {"y": "1:30", "010": "=", "<<": "a\tb"},
        "z\nz": "end\n\n",
    }
    unreadable = [b"\xff", b"k8s:enc:aescbc:v1:key:x", b"k8s\0\x0a\x7f", b"k8s\0\x0a\x06\x0a\x01\n\x12\x01K"]
    values = [json.dumps(document).encode(), b"1.10", b"two\nlines", *unreadable]
    assert decoded(tmp_path, values) == [document, "1.10", "two\nlines", *unreadable]
