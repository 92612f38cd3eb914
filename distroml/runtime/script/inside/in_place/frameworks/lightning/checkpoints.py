"""Lightning hooks for checkpoint and config files that a replacement process finds but the lost process did not."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from distroml.runtime.script.inside.in_place import steps
from distroml.runtime.script.inside.in_place.frameworks.lightning.coverage import is_a
from distroml.runtime.script.inside.in_place.frameworks.shared.hooking import (
    Call,
    Hook,
)
from distroml.runtime.script.inside.injected.imports import wrap
from distroml.runtime.script.inside.shared.patching import replaced
from distroml.runtime.script.inside.shared.probing import Need


def hooks(package: str) -> dict[Need, Hook]:
    connector = f"{package}.trainer.connectors.checkpoint_connector:_CheckpointConnector"
    callback = f"{package}.callbacks.model_checkpoint:ModelCheckpoint"
    return {
        Need(f"{connector}.resume_start", ("checkpoint_path",)): _resume_start,
        Need(f"{package}.trainer.call:_call_setup_hook", ("trainer",)): _set_up,
        Need(f"{callback}.file_exists", ("filepath", "trainer"), ("_fs",)): _file_exists,
    }


def _set_up(call: Call) -> None:
    """Let LightningCLI in a new process write ``config.yaml``, which it refuses to overwrite.

    The callback's own ``overwrite`` would also leave out a broadcast that the lost process made.
    """

    def overwriting(save: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
        save(*arguments, **named | {"overwrite": True})

    with ExitStack() as stack:
        for callback in call["trainer"].callbacks:
            if is_a(callback, "SaveConfigCallback") and steps.resume_point() is not None:
                wrap(callback.parser, "save", overwriting)
                stack.callback(vars(callback.parser).pop, "save", None)
                if steps.restarts_from_memory():  # all ranks skip the broadcast
                    stack.enter_context(replaced(callback, "overwrite", True))
        call()


def _resume_start(call: Call) -> None:
    """Keep a replacement process from loading a checkpoint, because its state comes from memory.

    The checkpoint is older, and would activate Lightning's own resume logic.
    """
    if steps.resume_point() is not None and call.instance.trainer.state.fn == "fit":
        call(checkpoint_path=None)
    else:
        call()


def _file_exists(call: Call) -> object:
    """Give a replayed existence check its original result, so that Lightning does not append ``-v1``."""
    if not steps.is_active():
        return call()
    exists = call["trainer"].is_global_zero and call.instance._fs.exists(call["filepath"])
    return bool(steps.decide(exists))
