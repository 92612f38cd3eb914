"""Hooks into ``Accelerator`` that detect unsupported features and avoid duplicate effects in a replay."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable
from pkgutil import resolve_name
from typing import Any
from weakref import WeakSet

from distroml.model.layout.obstacles import Obstacle, Unsupported
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.accelerate.loop import LOADERS, Loop
from distroml.runtime.script.inside.fronts.frameworks.shared import sharding
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import (
    Call,
    Hook,
    guarded,
    install_hooks,
)
from distroml.runtime.script.inside.groups.recorded import replay_if_rehearsing
from distroml.runtime.script.inside.injected import callers
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.probing import Need, why_unfit

_ACCELERATOR = "accelerate.accelerator:Accelerator"
_NUMBERED = re.compile(r"checkpoint_\d+")


def install() -> Callable[[range, Iterable[int], Any], Iterable[int]]:
    """Hook ``Accelerator``, and return the function that implements ``distroml.epochs``."""
    support = _Support()
    hooks: dict[Need, Hook] = {
        Need(f"{_ACCELERATOR}.backward"): support.backward,
        Need(f"{_ACCELERATOR}.save_state", ("output_dir",)): support.save_state,
        Need(f"{_ACCELERATOR}.log"): support.log,
    }
    IN_PLACE.steer(resolve_name(_ACCELERATOR), "__init__", support.construct)
    support.unfit = why_unfit([*hooks, *LOADERS])
    if not support.unfit:
        install_hooks(hooks)
    return support.follow


class _Support:
    """The hooks for the methods of ``Accelerator``, and ``follow``, which implements ``distroml.epochs``."""

    def __init__(self) -> None:
        self.unfit: Obstacle | None = None
        """The reason why this Accelerate release is unsupported, if any. It affects custom loops, not Trainer."""
        self._accelerators: WeakSet[Any] = WeakSet()
        self._has_loop = False
        self._lack = Unsupported.NO_EPOCHS()
        """Why there is no loop to follow. That matters only once the script trains without a marked one."""

    def construct(
        self, init: Callable[..., None], accelerator: Any, /, *arguments: Any, **named: Any
    ) -> None:
        if sharding.is_chosen("megatron_lm", named):
            controller.fall_back(Unsupported.MEGATRON())
        elif library := sharding.library_in(named):
            controller.observe_sharding(library)
        init(accelerator, *arguments, **named)
        self._accelerators.add(accelerator)

    def follow(self, numbers: range, items: Iterable[int], frame: Any) -> Iterable[int]:
        """Return a recoverable loop over the epochs ``numbers``, for the script code running in ``frame``.

        If the script or its Accelerate release is unsupported, return ``items``, which yields the same numbers.
        """
        if self.unfit:
            controller.fall_back(self.unfit)
        elif replay_if_rehearsing() is None:  # or this rank's loop has turned out to be marked
            with guarded(_ACCELERATOR):
                items = self._follow(numbers, items, frame)
        return items

    def _follow(self, numbers: range, items: Iterable[int], frame: Any) -> Iterable[int]:
        prepared = [accelerator for accelerator in self._accelerators if accelerator._models]
        if self._has_loop:
            controller.fall_back(Unsupported.SECOND_EPOCHS())
        elif len(prepared) != 1:
            self._lack = Unsupported.NOT_ONE_ACCELERATOR(count=len(prepared))
        elif not prepared[0]._optimizers:
            self._lack = Unsupported.OPTIMIZER_NOT_PREPARED()
        else:
            self._has_loop = True
            controller.observe_framework("Accelerate", may_be_marked=True)
            if controller.recovery.is_active:
                return Loop(prepared[0], numbers, items, frame)
        return items

    def backward(self, call: Call) -> None:
        if not self._has_loop and controller.recovery.is_active and not _is_within_trainer():
            controller.fall_back(self._lack)
        call()

    def log(self, call: Call) -> None:
        """Wrap ``Accelerator.log`` so that replayed steps are not logged twice.

        Trackers that may write local files still log if the log files were rewound.
        """
        if not (
            self._has_loop and (controller.is_replaying() or controller.recovery.resume_point())
        ):
            call()
        elif controller.has_rewound_logs():
            accelerator = call.instance
            trackers = accelerator.trackers
            accelerator.trackers = [tracker for tracker in trackers if _may_write_a_log(tracker)]
            try:
                call()
            finally:
                accelerator.trackers = trackers

    def save_state(self, call: Call) -> Any:
        """Make ``save_state`` repeatable with ``automatic_checkpoint_naming``.

        Otherwise a replayed save would delete one checkpoint too many, and fail because its folder exists.
        """
        accelerator = call.instance
        project = accelerator.project_configuration
        if not (
            self._has_loop and project.automatic_checkpoint_naming and controller.recovery.is_active
        ):
            return call()
        parent, name = (
            os.path.join(project.project_dir, "checkpoints"),
            f"checkpoint_{project.iteration}",
        )
        earlier = controller.recovery.decide(os.listdir(parent) if os.path.isdir(parent) else [])
        if name in earlier or not all(_NUMBERED.fullmatch(entry) for entry in earlier):
            return call()
        if project.total_limit is not None and accelerator.is_main_process:
            earlier.sort(key=lambda entry: int(entry.rpartition("_")[2]))
            for entry in earlier[: max(0, len(earlier) + 1 - project.total_limit)]:
                shutil.rmtree(os.path.join(parent, entry), ignore_errors=True)
        project.automatic_checkpoint_naming = False
        try:
            folder = call(output_dir=os.path.join(parent, name))
        finally:
            project.automatic_checkpoint_naming = True
        accelerator.wait_for_everyone()  # each rank writes a share
        return folder


def _may_write_a_log(tracker: object) -> bool:
    """Return whether a tracker may write local files, rather than report to a service that retains the data."""
    tracker_type = type(tracker)
    is_local = tracker_type.__name__ in ("TensorBoardTracker", "DVCLiveTracker")
    if tracker_type.__name__ == "MLflowTracker":
        is_local = "://" not in sys.modules["mlflow"].get_tracking_uri().removeprefix("file://")
    return is_local or tracker_type.__module__ != "accelerate.tracking"


def _is_within_trainer() -> bool:
    """Return whether the call comes from Hugging Face's Trainer, which has its own integration."""
    return "transformers.trainer" in map(callers.module_of, callers.frames())
