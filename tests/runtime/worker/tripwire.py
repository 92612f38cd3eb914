"""Stands in for a job's entrypoint, and holds or kills its ranks at the points that ``strategies.harness`` names.

Tiny models take a step faster than a test could aim at it from outside.
"""

from __future__ import annotations

import json
import os
import pkgutil
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.health.divergence import skipping
from distroml.runtime.training.step.dist import Dist

POLL_S = 0.01
SLOWED_STEP_S = 0.1
"""Keeps a released rank from finishing its run before another thread has read what the test sent."""

_told = json.loads(os.environ["TRIPWIRE"])
_begin_step, _pass_over = Dist.begin_step, skipping.pass_over
_exchanges_left: int | None = None


def _step(dist: Dist, state: Any, *arguments: Any, **options: Any) -> Any:
    _trip(dist, state.step)
    return _begin_step(dist, state, *arguments, **options)


def _skipped_step(source: Any, step: int, dist: Any) -> Any:
    _trip(dist, step)
    return _pass_over(source, step, dist)


def _trip(dist: Dist, step: int) -> None:
    global _exchanges_left
    generation = dist._group.generation
    wire = _told["wires"].get(str(generation))
    if wire and dist.rank in wire["ranks"] and step >= wire["step"]:
        if not wire["exchange"]:
            _hold(Path(_told["directory"]), generation, dist.rank)
        elif _exchanges_left is None:
            _exchanges_left = wire["exchange"]


def _hold(directory: Path, generation: int, rank: int) -> None:
    (directory / f"held-{generation}-{rank}").touch()
    while not (directory / f"released-{generation}").exists():
        time.sleep(POLL_S)
    time.sleep(SLOWED_STEP_S)


def _counted(begin: Callable[..., Any]) -> Callable[..., Any]:
    def exchange(*arguments: Any, **options: Any) -> Any:
        global _exchanges_left
        if _exchanges_left is not None:
            _exchanges_left -= 1
            if _exchanges_left <= 0:
                os.kill(os.getpid(), signal.SIGKILL)
        return begin(*arguments, **options)

    return exchange


Dist.begin_step = _step  # type: ignore[assignment, method-assign]
skipping.pass_over = _skipped_step
RankGroup.enter = _counted(RankGroup.enter)  # type: ignore[method-assign]
DeviceGroup._launching = _counted(DeviceGroup._launching)  # type: ignore[method-assign]
sys.path.append(str(Path(__file__).parents[3]))
Adapter = pkgutil.resolve_name(_told["entrypoint"])
