"""The dry steps of a Trainer that rehearses: forward and backward passes on batches that a rank has recorded.

They leave out the loader, the callbacks and the update. So they reach no logger, and keep the initial weights.
"""

from __future__ import annotations

from typing import Any

from torch import nn

from distroml.model.layout.obstacles import NotWarm
from distroml.runtime.script.inside import controller, rehearsal
from distroml.runtime.script.inside.patching import replaced
from distroml.runtime.script.inside.state.capture.randomness import Randomness


def record(samples: list[Any], item_count: object) -> None:
    """Offer a step's first batch for a dry step, given the results of ``get_batch_samples``."""
    if samples:
        controller.note_input((samples[0], item_count, len(samples)))


def run(trainer: Any, model: nn.Module) -> None:
    """Run the dry steps through ``model``, which is the trainer's with all its wrappers."""
    try:
        with Randomness({}).preserved(), replaced(trainer.callback_handler, "callbacks", []):
            for batch, item_count, batch_count in controller.dry_inputs():
                trainer.current_gradient_accumulation_steps = batch_count
                trainer.training_step(model, batch, item_count)
                model.zero_grad()
    except Exception as error:  # the script's step may raise anything
        rehearsal.refuse(NotWarm.DRY_STEP_FAILED(error=error))
