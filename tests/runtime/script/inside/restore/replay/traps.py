"""Named places at which a script of the tests kills itself, once, if the test has set a trap there."""

from __future__ import annotations

import functools
import os
import random
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.script.inside import controller, log, rehearsal
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.restore.replay.channel import Channel
from distroml.runtime.script.inside.restore.replay.collectives.operation import Kind
from distroml.runtime.script.inside.restore.replay.hooks import gradients
from distroml.runtime.script.inside.restore.replay.recovery.holdings import Holdings
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.script.inside.restore.replay.snapshots.trained import keeper
from distroml.runtime.script.inside.restore.replay.snapshots.trained.hooks import UpdateHooks

FOLDER = "TRAPS_FOLDER"
AT_RISK = "at risk from"
LIVE = {"SNAPSHOTS": "live"}
"""With this in its environment, a script treats the smallest model as a large one. Set it for pytest to run all tests so."""
REHEARSED = {"NEWCOMERS": "rehearse"}
"""With this in its environment, a newcomer rehearses before it meets the others. Set it for pytest to run all tests so."""
DRY_STEP = "runs a dry step"
ADOPTS = "adopts a survivor's update"
COPIES = "each step copies all weights"


def trap(place: str) -> None:
    """A file for each trap: it springs in one process only."""
    path = Path(os.environ[FOLDER], f"trap {os.environ['RANK']} {place}")
    if path.exists():
        path.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def install() -> None:
    """The places that every script has."""
    for kind in (type(session), controller.ReplayWithSnapshots, controller.Rollback):
        IN_PLACE.steer(kind, "step_boundary", _step_boundary)
        IN_PLACE.steer(kind, "end_of_training", functools.partial(_before, "end"))
    IN_PLACE.steer(Holdings, "exchange", functools.partial(_before, "transfer"))
    IN_PLACE.steer(session, "exit", functools.partial(_before, "exit"))
    IN_PLACE.steer(session, "updated", _updated)
    IN_PLACE.steer(Channel, "_result", _result)
    IN_PLACE.steer(log, "at_risk", _at_risk)
    IN_PLACE.steer(UpdateHooks, "skip_update", _skip_update)
    if LIVE.items() <= os.environ.items():
        gradients.MAX_COPIED_BYTES = gradients.MIN_CHECKED_ELEMENTS = 0
        keeper.MAX_COPIED_BYTES = 0
    if REHEARSED.items() <= os.environ.items():
        _rehearse(Path(os.environ[FOLDER], f"recording {os.environ['RANK']}"))


def _rehearse(recording: Path) -> None:
    """Play the worker's part in a rehearsal, without a sandbox, and with a release that comes at once."""
    held = [True] * recording.exists()

    def offer(data: bytes) -> None:
        recording.with_suffix(".new").write_bytes(data)
        recording.with_suffix(".new").replace(recording)

    def await_release(wake: Callable[[], object] = bool) -> None:
        held.clear()
        wake()

    def refuse(obstacle: Obstacle) -> None:
        print(f"the rehearsal is refused: {obstacle}", flush=True)
        recording.unlink()
        os.kill(os.getpid(), signal.SIGKILL)

    vars(rehearsal).update(
        is_wanted=lambda: True,
        offer=offer,
        withdraw=lambda obstacle: recording.unlink(missing_ok=True),
        is_rehearsing=lambda: bool(held),
        recording=recording.read_bytes,
        begin_steps=lambda: None,
        skips_steps=lambda: print(DRY_STEP),
        await_release=await_release,
        refuse=refuse,
    )


def _skip_update(call: Callable[..., None], hooks: UpdateHooks) -> None:
    trap("adoption")
    print(ADOPTS)
    call(hooks)


def _at_risk(call: Callable[..., None], source: str, obstacle: Obstacle | None) -> None:
    if obstacle:
        print(f"{AT_RISK} {source}: {obstacle.reason}")
    call(source, obstacle)


def _before(place: str, call: Callable[..., Any], *arguments: Any) -> Any:
    trap(place)
    return call(*arguments)


def _step_boundary(
    call: Callable[..., Any], recovery: Any, step: int, *more: Any, **named: Any
) -> None:
    call(recovery, step, *more, **named)
    if recovery is not controller.recovery:  # it only serves that one
        return
    if session.is_behind:
        trap("replay")
    trap(f"top {step}")
    Path(os.environ[FOLDER], f"stepped {os.getpid()}").touch()


def _updated(call: Callable[..., Any]) -> None:
    if session.loop is not None:
        trap(f"update {session.loop.step}")
    call()


def _result(call: Callable[..., Any], channel: Channel, queued: Any) -> Any:
    loop = session.loop
    if loop is None or not loop.boundary:
        return call(channel, queued)
    kinds = ["collective", "gradients"][: 1 + (queued.operation.kind is Kind.GRADIENTS)]
    for kind in kinds:
        trap(f"{kind} {loop.step}")
    result = call(channel, queued)
    for kind in kinds:
        trap(f"after {kind} {loop.step}")
    return result


def hidden_draws() -> Callable[[], float]:
    """Random numbers from a generator that only native code refers to, so that no process is given its state."""
    return iter(random.Random(0).random, None).__next__
