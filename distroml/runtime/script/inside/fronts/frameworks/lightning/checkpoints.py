"""Lightning hooks for checkpoint and config files that a replacement process finds but the lost process did not."""

from __future__ import annotations

import importlib
import pickletools
import zipfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.lightning.coverage import is_a
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import Call, Hook
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.patching import replaced
from distroml.runtime.script.inside.probing import Need

_IN_FOLDERS = ("meta.pt", "*/*model_states.pt")
"""The files with the progress in the checkpoints of FSDP and of DeepSpeed."""
_MEMOS = ("BINPUT", "LONG_BINPUT", "MEMOIZE")


def hooks(package: str) -> dict[Need, Hook]:
    connector = f"{package}.trainer.connectors.checkpoint_connector:_CheckpointConnector"
    callback = f"{package}.callbacks.model_checkpoint:ModelCheckpoint"
    return {
        Need(f"{connector}.resume_start", ("checkpoint_path",)): _resume_start,
        Need(f"{package}.trainer.call:_call_setup_hook", ("trainer",)): _set_up,
        Need(f"{callback}.file_exists", ("filepath", "trainer"), ("_fs",)): _file_exists,
    }


def step_of(checkpoint: Any) -> int:
    """Return the step of a checkpoint, or 0 for None. No tensor is read, and no code in its pickle runs."""
    if not checkpoint:
        return 0
    files, path = importlib.import_module("fsspec").core.url_to_fs(str(checkpoint))
    if files.isdir(path):
        path = next(found for pattern in _IN_FOLDERS for found in files.glob(f"{path}/{pattern}"))
    with files.open(path, "rb") as file, zipfile.ZipFile(file) as archive:
        name = next(name for name in archive.namelist() if name.endswith("/data.pkl"))
        with archive.open(name) as pickled:
            codes = pickletools.genops(pickled)
            values = (value for code, value, _ in codes if code.name not in _MEMOS)
            return next(_following("global_step", values), 0)


def _following(key: str, values: Iterator[object]) -> Iterator[int]:
    """Yield the numbers that come right after ``key``."""
    for value in values:
        if value == key and isinstance(number := next(values, None), int):
            yield number


def _set_up(call: Call) -> None:
    """Let LightningCLI in a new process write ``config.yaml``, which it refuses to overwrite.

    The callback's own ``overwrite`` would also leave out a broadcast that the lost process made.
    """

    def overwriting(save: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
        save(*arguments, **named | {"overwrite": True})

    with ExitStack() as stack:
        for callback in call["trainer"].callbacks:
            if is_a(callback, "SaveConfigCallback") and controller.is_resuming():
                stack.callback(IN_PLACE.steer(callback.parser, "save", overwriting))
                if not controller.recovery.keeps_survivors:  # all ranks skip the broadcast
                    stack.enter_context(replaced(callback, "overwrite", True))
                else:
                    set_up = partial(_finding_no_config, callback, call["trainer"])
                    stack.callback(IN_PLACE.steer(callback, "setup", set_up))
        call()


def _finding_no_config(
    callback: Any, trainer: Any, set_up: Callable[..., None], /, *arguments: Any, **named: Any
) -> None:
    """Run the callback's setup with its broadcast of whether the file exists, but as if it did not."""
    broadcast = trainer.strategy.broadcast

    def denying(value: object, *more: Any, **options: Any) -> object:
        is_existence = value is True and not callback.already_saved
        return broadcast(False if is_existence else value, *more, **options)

    with IN_PLACE.replaced(trainer.strategy, "broadcast", denying):
        set_up(*arguments, **named)


def _resume_start(call: Call) -> None:
    """Keep a replacement process from loading a checkpoint, because its state comes from memory.

    The checkpoint is older, and would activate Lightning's own resume logic.
    """
    if controller.is_resuming() and call.instance.trainer.state.fn == "fit":
        call(checkpoint_path=None)
    else:
        call()


def _file_exists(call: Call) -> object:
    """Give a replayed existence check its original result, so that Lightning does not append ``-v1``."""
    if not controller.recovery.is_active:
        return call()
    exists = call["trainer"].is_global_zero and call.instance._fs.exists(call["filepath"])
    return bool(controller.recovery.decide(exists))
