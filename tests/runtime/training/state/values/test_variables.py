"""The search finds the user's variables wherever they are kept, within its limits."""

from __future__ import annotations

import random
import sys
import sysconfig
from types import ModuleType, SimpleNamespace
from typing import Any

import networkx
import pytest

from distroml.runtime.training.state.values.variables.search import (
    Limits,
    variables,
)
from distroml.runtime.training.state.values.variables.user_code import is_user_code

IN_MODULE = random.Random(0)
LIMITS = Limits(ignores=lambda owner, name: "pytest" in name)
"""Here pytest is the entrypoint, and so counts as the user's code."""


class Slotted:
    __slots__ = ("in_slot",)
    in_class = random.Random(0)

    def __init__(self) -> None:
        self.in_slot = random.Random(0)


def dataset() -> Any:
    in_closure = random.Random(0)
    return SimpleNamespace(
        slotted=Slotted(),
        transform=lambda: in_closure.random() + 1,
        graph=networkx.Graph(in_library=random.Random(0)),
        samples=[0] * 1000,
    )


def test_variables_are_found_read_and_assigned_wherever_they_are_kept() -> None:
    found = [
        one for one in variables({"data": dataset()}, LIMITS) if type(one.value) is random.Random
    ]
    assert {one.path[-1] for one in found} == {
        "IN_MODULE",
        "in_class",
        "in_slot",
        "in_closure",
        "in_library",
    }
    assert [one.name for one in found if one.in_library] == ["data.graph.graph.in_library"]
    for one in found:
        one.assign(other := random.Random(1))
        assert one.read() is other


def test_exhausted_limits_are_reported() -> None:
    found = variables(
        {"data": dataset()}, Limits(max_variables=4, enters=lambda one: one.name != "data.slotted")
    )
    assert len(found.variables) == 4
    assert found.exhausted == {
        "max_length": ("data", "samples"),
        "max_variables": ("data", "transform"),
    }


@pytest.mark.parametrize(("package", "is_users"), [("project", True), ("trl", False)])
def test_the_installed_package_of_the_entrypoint_is_user_code_unless_it_is_a_framework(
    monkeypatch: pytest.MonkeyPatch, package: str, is_users: bool
) -> None:
    for name in ("__main__", f"{package}.models"):
        module = ModuleType(name)
        module.__file__ = f"{sysconfig.get_path('purelib')}/{package}/file.py"
        module.__package__ = package
        monkeypatch.setitem(sys.modules, name, module)
    assert is_user_code(f"{package}.models") == is_users
    assert [is_user_code(one) for one in ("__main__", "networkx", "random")] == [True, False, False]
