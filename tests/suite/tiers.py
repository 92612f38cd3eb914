"""``--tier quick`` and ``--tier slow`` divide the tests: each is in exactly one. Without the option all of them run.

A test is quick unless it, its class or its module has one of two markers. The closest one counts:

- ``slow``: all of its cases are slow.
- ``quick(ID, ...)``: the cases with these ids are quick, and the others slow. Without an id all are quick.
"""

from __future__ import annotations

from collections import defaultdict

import pytest

QUICK, SLOW = "quick", "slow"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=(QUICK, SLOW), help="run only the tests of this tier")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: left out of `make test`; `make test-all` runs it")
    config.addinivalue_line("markers", "quick(*ids): of this test, `make test` runs these cases")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (wanted := config.getoption("tier")) is None:
        return
    if not any("[" in argument for argument in config.args):
        _require_named_cases(items)
    config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != wanted])
    items[:] = [item for item in items if tier_of(item) == wanted]


def tier_of(item: pytest.Item) -> str:
    marker = _closest_marker(item)
    if marker is None:
        return QUICK
    return marker.name if not marker.args or _case(item) in marker.args else SLOW


def _closest_marker(item: pytest.Item) -> pytest.Mark | None:
    return next((marker for marker in item.iter_markers() if marker.name in (QUICK, SLOW)), None)


def _case(item: pytest.Item) -> str:
    return item.name.partition("[")[2].removesuffix("]")


def _require_named_cases(items: list[pytest.Item]) -> None:
    """A case that was renamed would otherwise leave the quick tier without anybody noticing."""
    named: dict[str, set[str]] = {}
    cases: defaultdict[str, set[str]] = defaultdict(set)
    for item in items:
        if (marker := _closest_marker(item)) and marker.args:
            test = item.nodeid.partition("[")[0]
            named[test] = set(marker.args)
            cases[test].add(_case(item))
    for test, ids in named.items():
        if missing := sorted(ids - cases[test]):
            raise pytest.UsageError(
                f"{test} has no case {', '.join(missing)}. "
                f"Name one of these in its marker: {', '.join(sorted(cases[test]))}"
            )
