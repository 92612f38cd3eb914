"""No command of the manual for operators is without a test that runs it."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.operations.procedures import console_commands

PAGES = [
    "cluster/deploy.md",
    "cluster/operate.md",
    "cluster/backup.md",
    "cluster/monitoring.md",
    "../distroml/node/README.md",
]
INSTALLATIONS = {"cluster/deploy.md": {"Over ssh"}}
"""The headings whose commands create a cluster. ``tests/deployments`` tests those programs, on hosts of its own."""


def _followed() -> Iterator[tuple[object, ...]]:
    """Page and heading of each ``Procedure`` in the tests."""
    for file in Path(__file__).parents[1].rglob("test_*.py"):
        if "Procedure(" in (source := file.read_text()):
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.Call) and ast.unparse(node.func) == "Procedure":
                    yield tuple(getattr(one, "value", None) for one in node.args[:2])


@pytest.fixture(scope="module")
def followed() -> set[tuple[object, ...]]:
    return set(_followed())


@pytest.mark.parametrize("page", PAGES)
def test_each_console_block_has_a_test(page: str, followed: set[tuple[object, ...]]) -> None:
    tested = {heading for where, heading in followed if where == page}
    assert set(console_commands(page)) == tested | INSTALLATIONS.get(page, set())
