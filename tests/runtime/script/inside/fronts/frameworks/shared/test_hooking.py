"""A release is probed, and whatever it has changed, its functions run once and give their results."""

from __future__ import annotations

import sys
from types import ModuleType
from typing import Any

import pytest

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import (
    Call,
    Hook,
    install_hooks,
)
from distroml.runtime.script.inside.probing import Need, why_unfit

STEP = Need("library:Loop.step", ("batch",), ("total",))


@pytest.fixture(autouse=True)
def loop(monkeypatch: pytest.MonkeyPatch) -> Any:
    class Loop:
        calls = 0

        def step(self, added: int, batch: int = 1, *, scale: int = 1) -> int:
            self.calls += 1
            total = added + batch
            return total * scale

    library = ModuleType("library")
    vars(library).update(Loop=Loop, __version__="99.0.dev0")
    monkeypatch.setitem(sys.modules, "library", library)
    return Loop()


@pytest.fixture(autouse=True)
def reasons(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    told: list[str] = []
    monkeypatch.setattr(controller, "fall_back", lambda obstacle: told.append(str(obstacle)))
    return told


def test_a_probe_names_what_is_missing_and_ignores_the_version() -> None:
    assert why_unfit([STEP]) is None
    needs = [Need("library.moved:run"), Need(STEP.target, ("epoch",), ("loss",))]
    lacks = "lacks run, the parameter epoch of Loop.step, the variable loss in Loop.step"
    assert why_unfit(needs).reason == f"library 99.0.dev0 {lacks}"
    del sys.modules["library"].__version__
    assert why_unfit(needs).reason == f"library {lacks}"


def test_arguments_and_results_that_a_hook_does_not_know_pass(
    loop: Any, reasons: list[str]
) -> None:
    def double(call: Call) -> None:
        call(batch=2 * call["batch"])

    install_hooks({STEP: double})
    assert [loop.step(10, 2), loop.step(batch=2, added=10, scale=3), loop.step(10)] == [14, 42, 12]
    assert not reasons


@pytest.mark.parametrize(
    "hook", [lambda call: call.instance.gone, lambda call: call().gone], ids=["before", "after"]
)
def test_a_hook_that_trips_falls_back(loop: Any, reasons: list[str], hook: Hook) -> None:
    install_hooks({STEP: hook})
    assert (loop.step(10), loop.calls) == (11, 1)
    (reason,) = reasons
    assert "Loop.step does not fit library 99.0.dev0" in reason
    assert "'gone'" in reason


def test_the_scripts_own_failure_reaches_it(loop: Any, reasons: list[str]) -> None:
    install_hooks({STEP: lambda call: call()})
    with pytest.raises(TypeError, match="unsupported operand"):
        loop.step(None)
    assert (loop.calls, reasons) == (1, [])
