"""Keeps experiment trackers from hearing of a rehearsal or of a discarded step.

One rule serves all of them: a call of a function at the top of the tracker's package is postponed (``postponed``). Whatever
else reaches a service is refused like any contact. Of wandb, two more things are known: what ``init`` returns and sets, and
the method through which all records of a run leave the script's threads.
"""

from __future__ import annotations

import dis
import functools
import os
import sys
import types

from .... import callers
from ....hooks.table import REHEARSAL
from ....line import obstacle
from .postponed import UNKNOWN, Postponed, Result

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ....hooks.imports import Imports
    from ..stay import Stay

    Function = Callable[..., Any]

TRACKERS = {
    "aim": "Aim",
    "clearml": "ClearML",
    "comet_ml": "Comet",
    "dvclive": "DVCLive",
    "mlflow": "MLflow",
    "neptune": "Neptune",
    "neptune_scale": "Neptune",
    "swanlab": "SwanLab",
    "trackio": "Trackio",
    "wandb": "wandb",
}
"""The names of experiment trackers, by package."""
_WANDB_OUTLET = "wandb.sdk.interface.interface_sock"
_WANDB_GIVEN = {
    "id": "WANDB_RUN_ID",
    "name": "WANDB_NAME",
    "project": "WANDB_PROJECT",
    "entity": "WANDB_ENTITY",
}
"""The arguments of ``wandb.init`` that become attributes of the run, each with the variable that is its default."""


class Trackers:
    """The hooks on trackers, in the process that has entered the sandbox."""

    def __init__(self, stay: Stay) -> None:
        self._stay, self._is_installed = stay, False
        self._calls: list[Postponed] = []
        self._removals: list[Callable[[], object]] = []

    def watch_libraries(self, imports: Imports) -> None:
        for package in TRACKERS:
            imports.after(package, self._hold)

    def install(self) -> None:
        """Hook the trackers that are imported, and those that will be, until ``release``."""
        self._is_installed = True
        self._removals.append(REHEARSAL.note("tracker-functions", "steers"))
        for module in filter(None, map(sys.modules.get, TRACKERS)):
            self._hold(module)

    def check(self) -> None:
        """Refuse unless the script can go on with the stand-ins that it holds."""
        for calls in self._calls:
            calls.check()

    def release(self) -> None:
        """Remove the hooks, and make the postponed calls."""
        self._is_installed = False
        while self._removals:
            self._removals.pop()()
        while self._calls:
            self._calls.pop(0).make_all()

    def _hold(self, module: Any) -> None:
        if not self._is_installed:
            return
        package = module.__name__
        if package == "wandb" and (outlet := _outlet_of_wandb()) and module.run is not None:
            self._close(outlet, module.run)
            return
        self._calls.append(calls := Postponed(self._stay, package, TRACKERS[package]))
        for name, function in list(vars(module).items()):
            if not name.startswith("_") and type(function) in (
                types.FunctionType,
                types.MethodType,
            ):
                self._set(module, name, self._postponing(calls, module, name, function))

    def _set(self, owner: Any, name: str, value: object) -> None:
        self._removals.append(functools.partial(setattr, owner, name, getattr(owner, name)))
        setattr(owner, name, value)

    def _postponing(self, calls: Postponed, module: Any, name: str, function: Function) -> Function:
        def real(*arguments: Any, **named: Any) -> Any:
            found = getattr(module, name)  # an earlier call may have replaced it
            return (function if found is entry else found)(*arguments, **named)

        @functools.wraps(function)
        def entry(*arguments: Any, **named: Any) -> Any:
            caller = sys._getframe(1)
            is_inner = callers.module_of(caller).partition(".")[0] == module.__name__
            if is_inner or not (
                calls in self._calls and calls.is_own_process and self._stay.holds()
            ):
                return real(*arguments, **named)
            result = Result(calls, f"{module.__name__}.{name}()")
            if result.path == "wandb.init()":
                return self._init_wandb(module, result, real, arguments, named)
            return calls.postpone(result, real, arguments, named, is_used=_uses_result(caller))

        return entry

    def _init_wandb(
        self, wandb: Any, result: Result, init: Function, arguments: Any, named: dict[str, Any]
    ) -> Any:
        """Postpone ``wandb.init``, and let the script read back what it has passed in."""
        if self._stay.is_discarding:
            result.calls.refuse(result)
        if named.get("sync_tensorboard") or named.get("tensorboard"):
            # It would come too late for the writers that the setup makes.
            self._stay.refuse(obstacle("tracker-order", option="sync_tensorboard"))
        given = {name: named.get(name) or os.environ.get(key) for name, key in _WANDB_GIVEN.items()}
        result.kind = wandb.sdk.wandb_run.Run
        result.members = {name: value for name, value in given.items() if value}
        result.members["summary"] = UNKNOWN
        result.members["config"] = config = wandb.Config()
        config.update(named.get("config") or {})
        run = result.calls.postpone(result, init, arguments, named)
        for name, value in (("run", run), ("config", run.config), ("summary", run.summary)):
            self._set(wandb, name, value)
        return run

    def _close(self, outlet: type, run: Any) -> None:
        """Drop what a survivor's discarded step gives to a run of wandb, whose own threads go on."""

        def publish(send: Function, /, *arguments: Any, **named: Any) -> None:
            if is_thread_of_wandb(sys._getframe()):
                send(*arguments, **named)

        def deliver(ask: Function, /, *arguments: Any, **named: Any) -> Any:
            if not is_thread_of_wandb(sys._getframe()):
                self._stay.refuse(obstacle("tracker-runs", tracker="wandb"))
            return ask(*arguments, **named)

        self._stay.patch(outlet, "_publish", publish)
        self._stay.patch(outlet, "_deliver", deliver)
        for counter in {"_local_step", "_step"} & vars(run).keys():
            self._set(run, counter, getattr(run, counter))


def can_hold_back(package: str) -> bool:
    """Return whether no discarded step can reach the threads of a tracker."""
    return package == "wandb" and _outlet_of_wandb() is not None


def is_thread_of_wandb(innermost: types.FrameType | None) -> bool:
    """Return whether a stack begins in wandb, whose threads then have only what real steps have given them."""
    frames = [
        frame
        for frame in callers.outwards(innermost)
        if not callers.is_standard(path := frame.f_code.co_filename)
        and not callers.is_own_file(path)
    ]
    is_library = all(
        callers.is_library(frame.f_code.co_filename) or _is_of_wandb(frame) for frame in frames
    )
    return bool(frames) and _is_of_wandb(frames[-1]) and is_library and can_hold_back("wandb")


def _is_of_wandb(frame: types.FrameType) -> bool:
    return callers.module_of(frame).startswith("wandb.")


def _outlet_of_wandb() -> type | None:
    outlet = getattr(sys.modules.get(_WANDB_OUTLET), "InterfaceSock", None)
    return outlet if outlet and {"_publish", "_deliver"} <= vars(outlet).keys() else None


def _uses_result(caller: types.FrameType) -> bool:
    """Return whether a frame does anything with the result of its present call, other than to drop or return it."""
    return _after(caller.f_code, caller.f_lasti) not in ("POP_TOP", "RETURN_VALUE")


@functools.lru_cache(maxsize=256)
def _after(code: types.CodeType, offset: int) -> str:
    later = (step.opname for step in dis.get_instructions(code) if step.offset > offset)
    return next((name for name in later if name != "CALL"), "")
