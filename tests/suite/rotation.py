"""``--turn N`` keeps a fortieth of the collected tests, so that the slow and the deploy tests fit into a build.

Any forty consecutive numbers run every test. Files are assigned to the turns round-robin in path order, and each turn
gets at least one. A file stays together, since its tests may share a cluster.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence

import pytest

TURNS = 40

_IN_PLACE = "tests/runtime/script/in_place"
_FRAMEWORKS = "tests/runtime/training/frameworks"
ALWAYS = (
    "tests/integration/test_elastic_gpus.py",
    "tests/integration/test_gpu_jobs.py::test_scripts_side_by_side",
    "tests/runtime/training/communication/backends/test_nccl.py::test_each_strategy",
    "tests/runtime/training/communication/backends/test_nccl.py::test_local_steps_keep_their_bits_over_kills",
    f"{_IN_PLACE}/frameworks/accelerate/test_recovery.py::test_kills_at_random_moments",
    f"{_IN_PLACE}/frameworks/lightning/test_recovery.py::test_kills_at_random_moments",
    f"{_IN_PLACE}/frameworks/trainer/test_recovery.py::test_three_ranks_are_killed",
    f"{_FRAMEWORKS}/huggingface/test_recovery.py::test_neither_kills",
    f"{_FRAMEWORKS}/jax/test_recovery.py",
    f"{_FRAMEWORKS}/tensorflow/test_recovery.py",
)
"""Id prefixes of the tests that run in every turn: recovery from kills on the stand-in GPU and in each framework."""

BY_CASE = (
    "tests/compat/test_stored_data.py",
    "tests/programs/test_programs.py",
    "tests/programs/test_sharded.py",
    "tests/scripts/test_recovery.py",
    "tests/stacks/test_floors.py",
    "tests/stacks/test_frameworks.py",
)
"""Files whose tests are assigned to turns one by one, since they share nothing and are too slow for one turn."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--turn", type=int, help=f"run the share of this number, one of {TURNS}")


def pytest_report_header(config: pytest.Config) -> list[str]:
    turn = config.getoption("turn")
    return [] if turn is None else [f"turn: {turn % TURNS} of 0 to {TURNS - 1}"]


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None, None, None]:
    yield  # the tier is chosen first
    if (turn := config.getoption("turn")) is not None:
        kept = share([item.nodeid for item in items], turn)
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in kept])
        items[:] = [item for item in items if item.nodeid in kept]


def share(tests: Sequence[str], turn: int) -> set[str]:
    units = sorted({_unit(test) for test in tests})
    turns = min(TURNS, len(units)) or 1
    dealt = set(units[turn % turns :: turns])
    return {test for test in tests if _unit(test) in dealt or test.startswith(ALWAYS)}


def _unit(test: str) -> str:
    file = test.partition("::")[0]
    return test if file in BY_CASE else file
