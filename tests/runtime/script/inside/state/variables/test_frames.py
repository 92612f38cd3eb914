"""Which local variables a running function may still read, and assigning them."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from distroml.runtime.script.inside.state.variables.frames import Locals, dead_names


def loader(seen: list[Any], **assigned: Any) -> Iterator[int]:
    yield 1
    frame = sys._getframe(1)
    seen.append(dead_names(frame.f_code, frame.f_lasti))
    for name, value in assigned.items():
        Locals(frame)[name] = value
    yield 2


def test_only_what_is_assigned_before_it_is_read_is_dead() -> None:
    seen: list[Any] = []

    def train() -> Any:
        total = sometimes = on_error = enclosed = 0
        for batch in loader(seen):
            outputs = batch * 2
            total += outputs
            if batch == 1:
                sometimes = batch
            try:
                last = 1 / batch
            except ZeroDivisionError:
                return on_error
        return total, sometimes, last, lambda: enclosed

    train()
    assert seen[0] - {"last"} == {"batch", "outputs"}


def test_a_global_that_a_function_reads_is_not_dead() -> None:
    seen: list[Any] = []
    source = "def show(): return loss\nfor batch in loader(seen):\n    loss = outputs = batch\n    show()"
    exec(source, {"loader": loader, "seen": seen})
    assert seen == [{"batch", "outputs"}]


def test_a_running_function_gets_the_assigned_values() -> None:
    def train() -> tuple[int, int]:
        total = enclosed = 0
        for batch in loader([], total=100, enclosed=7):
            total += batch
        return total, (lambda: enclosed)()

    assert train() == (102, 7)


def test_only_suppress_is_taken_to_swallow_an_assignment() -> None:
    source = "with {}():\n    outputs = model()\nprint(outputs)"
    dead = [
        dead_names(compile(source.format(one), "", "exec"), 0) for one in ("no_grad", "suppress")
    ]
    assert dead == [{"outputs"}, set()]
