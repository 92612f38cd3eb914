"""Divides the tests into tiers: ``--tier`` runs one of them. Without the option all tests run.

A test is quick unless it, its class or its module has the marker of a tier. The closest of these three that has one
decides. A marker may name the ids of parametrized cases, as in ``integration("fsdp")``. The other cases follow the
markers beside it that name no ids, and are slow if there is no such marker.

A test with a marker of `NEEDS` is never quick, since ``make test`` provides none of those requirements.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from pathlib import Path

import pytest

QUICK, INTEGRATION, SLOW = "quick", "integration", "slow"
TIERS = {
    QUICK: "`make test` runs it, however long it takes",
    INTEGRATION: "one case of a matrix, or a longer test in process; builds prefer it to slow ones",
    SLOW: "the other cases with real processes; builds choose among them",
}
NEEDS = {
    "dashboard": "needs Chromium or Node.js",
    "frameworks": "needs the packages of the extra 'frameworks'",
    "namespaces": "needs root, for namespaces, mounts or other users",
}
SLOW_TIMEOUT_S = 400
"""The time after which a slow test counts as hung, unless it has its own. Some need three minutes beside two others."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=list(TIERS), help="run only the tests of this tier")


def pytest_configure(config: pytest.Config) -> None:
    for tier, meaning in TIERS.items():
        config.addinivalue_line("markers", f"{tier}(*ids): {meaning}")
    for need, meaning in NEEDS.items():
        config.addinivalue_line("markers", f"{need}: {meaning}")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep the quick tier from importing other tiers' files, which takes time and packages that may be missing."""
    is_asked = config.getoption("tier") == QUICK and collection_path.match("test_*.py")
    return True if is_asked and not may_have_quick_tests(collection_path) else None


def pytest_itemcollected(item: pytest.Item) -> None:
    # The option is missing where tests of the suite run pytest without its plugins.
    is_unset = item.config.getoption("timeout", default=0) is None
    if is_unset and tier_of(item) == SLOW and not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (wanted := config.getoption("tier")) is None:
        return
    if not any("[" in argument for argument in config.args):
        _require_named_cases(items)
    if wanted != QUICK:
        _require_visible_markers(items)
    config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != wanted])
    items[:] = [item for item in items if tier_of(item) == wanted]


def check_markers(items: list[pytest.Item]) -> None:
    """Refuse markers that would put a test into another tier than its author meant. ``items`` must be whole files."""
    _require_named_cases(items)
    _require_visible_markers(items)


def tier_of(item: pytest.Item) -> str:
    markers = _closest_markers(item)
    for_case = [marker.name for marker in markers if _case(item) in marker.args]
    for_all = [marker.name for marker in markers if not marker.args]
    tier = max(for_case or for_all, key=list(TIERS).index, default=SLOW if markers else QUICK)
    if tier == QUICK and any(marker.name in NEEDS for marker in item.iter_markers()):
        return INTEGRATION
    return tier


def _closest_markers(item: pytest.Item) -> list[pytest.Mark]:
    for node in item.iter_parents():
        if markers := [marker for marker in node.own_markers if marker.name in TIERS]:
            return markers
    return []


def _case(item: pytest.Item) -> str:
    return item.name.partition("[")[2].removesuffix("]")


def may_have_quick_tests(file: Path) -> bool:
    source = file.read_text()
    if "pytestmark" not in source or f"mark.{QUICK}" in source:
        return True
    assignments = (ast.unparse(node) for node in ast.parse(source).body if type(node) is ast.Assign)
    of_module = next((text for text in assignments if text.startswith("pytestmark =")), "")
    return {INTEGRATION, SLOW, *NEEDS}.isdisjoint(re.findall(r"mark\.(\w+)", of_module))


def _require_visible_markers(items: list[pytest.Item]) -> None:
    """Refuse a quick test in a file that the quick tier does not import: no tier would run it."""
    for file in {item.path for item in items if tier_of(item) == QUICK}:
        if not may_have_quick_tests(file):
            raise pytest.UsageError(
                f"{file} has a quick test, but its text does not show that. Write pytest.mark.quick in this file."
            )


def _require_named_cases(items: list[pytest.Item]) -> None:
    """Refuse a marker that names a nonexistent case, since a renamed case would change its tier unnoticed."""
    named: defaultdict[str, set[str]] = defaultdict(set)
    cases: defaultdict[str, set[str]] = defaultdict(set)
    for item in items:
        test = item.nodeid.partition("[")[0]
        cases[test].add(_case(item))
        for marker in _closest_markers(item):
            named[test].update(marker.args)
    for test, ids in named.items():
        if missing := sorted(ids - cases[test]):
            raise pytest.UsageError(
                f"{test} has no case {', '.join(missing)}. "
                f"Name one of these in its marker: {', '.join(sorted(cases[test]))}"
            )
