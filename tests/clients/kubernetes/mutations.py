"""Changes one field of an object, without knowing what the field means."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

Steps = tuple[str | int, ...]
REMOVED = object()

OF_TEXTS: dict[str, Callable[[str], Any]] = {
    "empty": lambda _: "",
    "wrong case": lambda text: text.swapcase(),
    "bad characters": lambda text: f"{text} !",
    "underscore": lambda text: f"{text}_x",
    "dot": lambda text: f"{text}.x",
    "slash": lambda text: f"/{text}",
    "backstep": lambda text: f"{text}/../x",
    "negative": lambda text: f"-{text}",
    "leading digit": lambda text: f"9{text}",
    "another": lambda _: "other",
    "16 long": lambda text: text.ljust(16, "x"),
    "64 long": lambda text: text.ljust(64, "x"),
    "254 long": lambda text: text.ljust(254, "x"),
}
BY_TYPE: dict[type, dict[str, Callable[[Any], Any]]] = {
    str: OF_TEXTS,
    bool: {"opposite": lambda value: not value},
    int: {
        "zero": lambda _: 0,
        "negative": lambda _: -1,
        "one more": lambda number: number + 1,
        "large": lambda _: 70_000,
        "huge": lambda _: 2**31,
        "text": str,
    },
    list: {"empty": lambda _: [], "duplicate item": lambda items: items + items[:1]},
    dict: {"empty": lambda _: {}},
}
# The fields whose keys their author chooses.
MAPS = {"labels", "annotations", "matchLabels", "nodeSelector", "data", "stringData", "binaryData", "requests"}
MAPS |= {"limits", "capacity", "parameters"}


@dataclass(frozen=True)
class Mutation:
    name: str
    path: Steps
    change: Callable[[Any], Any]

    def applied_to(self, original: Any) -> Any:
        mutated = parent = original.copy()
        *above, last = self.path
        for step in above:
            parent[step] = parent[step].copy()
            parent = parent[step]
        value = self.change(parent[last] if isinstance(parent, list) else parent.get(last))
        # The field may be missing: one server writes null where the other leaves it out.
        parent[last] = value
        if value is REMOVED:
            del parent[last]
        return mutated


def parts(value: Any, path: Steps = ()) -> Iterator[tuple[Steps, Any]]:
    yield path, value
    children = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for step, child in children:
        yield from parts(child, (*path, step))


def context(kind: str, path: Steps) -> str:
    """Names the places that hold the same type, in all objects."""
    names = [step for step in path if isinstance(step, str)]
    if names[-2:] == ["template", "spec"] or (kind, names) == ("Pod", ["spec"]):
        return "pod spec"
    last = {"initContainers": "containers"}.get(names[-1], names[-1]) if names else ""
    return f"{kind} {names}" if last in ("", "spec") else last


class Mutator:
    """Also moves fields between objects, which makes combinations such as a `value` beside a `valueFrom`."""

    def __init__(self, objects: list[Any]) -> None:
        self.known: dict[str, dict[str, list[Any]]] = defaultdict(lambda: defaultdict(list))
        for one in objects:
            for path, value in parts(one):
                for name, field in value.items() if isinstance(value, dict) else ():
                    if field not in (values := self.known[context(one["kind"], path)][name]):
                        values.append(field)

    def of(self, original: Any) -> Iterator[Mutation]:
        for path, value in parts(original):
            if path:
                yield Mutation("remove", path, lambda _: REMOVED)
                yield from (Mutation(name, path, change) for name, change in BY_TYPE.get(type(value), {}).items())
            if not isinstance(value, dict):
                continue
            for name, values in self.known[context(original["kind"], path)].items():
                for other in (other for other in values[:4] if other != value.get(name)):
                    yield Mutation("from another object", (*path, name), lambda _, other=other: other)
            if value and path and path[-1] in MAPS:
                for name, change in OF_TEXTS.items():
                    yield Mutation(f"key: {name}", path, lambda pairs, change=change: with_first_key(pairs, change))


def with_first_key(pairs: dict[str, Any], change: Callable[[str], str]) -> dict[str, Any]:
    return {change(key) if key == min(pairs) else key: value for key, value in pairs.items()}
