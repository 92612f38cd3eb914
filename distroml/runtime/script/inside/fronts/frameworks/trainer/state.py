"""The state of a Hugging Face Trainer between steps, other than its model and optimizer."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import MethodType
from typing import Any

from transformers.trainer_callback import TrainerState

from distroml.model.layout.obstacles import NotResumed
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared.gradients import LeftGradients
from distroml.runtime.script.inside.fronts.frameworks.shared.rank_state import RankState
from distroml.runtime.script.inside.fronts.frameworks.trainer.history import History

_CARRIED_APART = frozenset(
    ("optimizer", "lr_scheduler", "model_wrapped", "gather_function", "_eval_dataloaders")
)
_LOGGERS = ("transformers.integrations.", "transformers.utils.notebook")
_PROGRESS_BARS = ("ProgressCallback", "RichProgressCallback")


class TrainerRankState(RankState):
    """The callbacks, script variables and loader positions of one Trainer, as a stateful object.

    Create it when the loop starts, before a checkpoint is read. All later changes are transferred to a newcomer.

    Args:
        on_load: runs once the variables are restored.
    """

    def __init__(
        self, trainer: Any, place: controller.Accessors, on_load: Callable[[], None]
    ) -> None:
        self._trainer, self._place, self._on_load = trainer, place, on_load
        self.history, self._first_gather = History(trainer), trainer.gather_function
        super().__init__(lambda: int(trainer.state.epoch or 0))

    @contextmanager
    def rehearsing(self) -> Iterator[None]:
        """Note what the dry steps in the block do to the variables, so that the restoration undoes it."""
        self.scan(is_thorough=False)
        yield
        self.scan(is_thorough=True)
        self._variables.is_training, self._variables.is_used = False, True

    def state(self) -> controller.Inventory:
        """Return the trainer's complete ``controller.Inventory``. The optimizer and scheduler must already exist."""
        trainer = self._trainer
        own = {
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
            "history": self.history.own,
            "trainer": self,
        }
        follows = getattr(trainer.args, "sync_ref_model", False)  # else DPO's reference is constant
        return controller.Inventory(
            [trainer.model, trainer.ref_model] if follows else [trainer.model],
            [trainer.optimizer],
            own={name: part for name, part in own.items() if part is not None},
            # In most releases, a stream that ends within a step leaves its gradients to the next epoch.
            shared={"history": self.history.shared, "gradients": LeftGradients([trainer.model])},
            wrappers=[trainer.model_wrapped],
        )

    def state_dict(self) -> dict[str, Any]:
        return {
            "callbacks": list(self._callbacks()),
            "variables": self._saved_variables(),
            "place": self._place.state_dict(),
            "forwarded": self._forwarded_methods(),
            "has_evaluated": not isinstance(self._trainer.gather_function, functools.partial),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        trainer, callbacks = self._trainer, self._callbacks()
        for name in saved["callbacks"]:
            if name not in callbacks:
                controller.recovery.restart(NotResumed.LATE_CALLBACK(callback=name))
        # Restoring them from a checkpoint changes their order, and some remove themselves.
        trainer.callback_handler.callbacks[:] = [callbacks[name] for name in saved["callbacks"]]
        for name in saved["forwarded"]:
            if not hasattr(trainer.model_wrapped, name):
                setattr(trainer.model_wrapped, name, getattr(trainer.model, name))
        trainer.gather_function = (
            trainer.accelerator.gather_for_metrics if saved["has_evaluated"] else self._first_gather
        )
        self._load_variables(saved["variables"], (self._place.load_state_dict, saved["place"]))
        self._on_load()

    def _forwarded_methods(self) -> list[str]:
        """Return the model's methods that were copied to its DDP wrapper, as Sentence Transformers does in the first step."""
        return [
            name
            for name, value in vars(self._trainer.model_wrapped).items()
            if type(value) is MethodType and value.__self__ is self._trainer.model
        ]

    def _callbacks(self) -> dict[str, Any]:
        seen: Counter[str] = Counter()
        by_name = {}
        for callback in self._trainer.callback_handler.callbacks:
            name = type(callback).__name__
            by_name[f"{name} {seen[name] + 1}" if seen[name] else name] = callback
            seen[name] += 1
        return by_name

    def _roots(self) -> dict[str, object]:
        callbacks = {
            name: callback
            for name, callback in self._callbacks().items()
            if not _only_reports(callback)
        }
        return {"trainer": self._trainer, **callbacks, **self._callers.roots()}

    def _apart(self) -> list[object]:
        trainer = self._trainer
        optimizer = getattr(trainer.optimizer, "optimizer", None)
        apart = [trainer.optimizer, optimizer, trainer.lr_scheduler]
        if trainer.model_wrapped is not trainer.model:
            apart.append(trainer.model_wrapped)
        for model in (trainer.model, getattr(trainer, "ref_model", None)):
            if model is not None:
                apart += (*model.parameters(), *model.buffers())
        return apart

    def _ignores(self, owner: object, name: str) -> bool:
        if name in _CARRIED_APART:
            return owner is self._trainer
        return name == "log_history" and issubclass(type(owner), TrainerState)


def _only_reports(callback: object) -> bool:
    """Return whether a callback is a logger or progress bar, whose state belongs to its process."""
    kind = type(callback)
    return kind.__module__.startswith(_LOGGERS) or kind.__name__ in _PROGRESS_BARS
