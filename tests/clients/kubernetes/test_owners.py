"""Garbage collection on seeded graphs of owners. MECHI_TEST_SEED plays one. test_owners_long.py checks the model."""

from pathlib import Path

from graphs import Player
from owners import Graph, certain_graphs
from plane import UNENFORCED, up

from conftest import CHOSEN_SEED, scaled

FIRST = CHOSEN_SEED or 1
# The graphs in one control plane at a time.
BATCH = 100


def test_graphs_of_owners_end_as_in_the_model_of_kubernetes(tmp_path: Path) -> None:
    with up(tmp_path, "--nodes=0", "--controllers=collector,namespace", UNENFORCED) as plane:
        Player.of(plane.api).compare(certain_graphs(FIRST, 1 if CHOSEN_SEED else scaled(60, 200)))


def test_graphs_of_controlling_owners_cause_no_panic_and_no_violation_and_go_with_their_namespaces(
    tmp_path: Path,
) -> None:
    seeds = range(FIRST, FIRST + (1 if CHOSEN_SEED else scaled(40, 200)))
    for first in range(0, len(seeds), BATCH):
        with up(tmp_path, UNENFORCED) as plane:
            Player.of(plane.api).stress([Graph(seed) for seed in seeds[first : first + BATCH]])
