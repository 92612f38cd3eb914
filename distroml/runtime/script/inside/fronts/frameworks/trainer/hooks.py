"""The hooks that attach a ``Training`` to a supported Hugging Face Trainer."""

from __future__ import annotations

import functools
import inspect

from transformers.trainer import Trainer

from distroml.model.layout.obstacles import Unsupported
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import (
    Call,
    Hook,
    fall_back_in,
    install_hooks,
)
from distroml.runtime.script.inside.fronts.frameworks.trainer import coverage, saves
from distroml.runtime.script.inside.fronts.frameworks.trainer.arguments import POST_INIT
from distroml.runtime.script.inside.fronts.frameworks.trainer.single_method import (
    SingleMethodTraining,
)
from distroml.runtime.script.inside.fronts.frameworks.trainer.split_methods import (
    SplitMethodsTraining,
)
from distroml.runtime.script.inside.fronts.frameworks.trainer.training import TRAINER, Training
from distroml.runtime.script.inside.probing import Need, why_unfit
from distroml.runtime.script.inside.state.loaders import persistent
from distroml.runtime.script.inside.state.loaders.batches import NotRepeatable

_TRAIN = Need(f"{TRAINER}.train", ("resume_from_checkpoint", "trial"))
_KINDS: tuple[type[Training], ...] = (SplitMethodsTraining, SingleMethodTraining)


class Hooks:
    """The process-wide hooks into the Hugging Face Trainer, which delegate to the current ``Training``."""

    def __init__(self) -> None:
        # If neither fits, the log should name what the closer one lacks.
        self._kind = min(_KINDS, key=_count_missing)
        self._training: Training | None = None
        self._has_trained = False
        self._methods: dict[str, object] = {}
        self._persistent: persistent.PersistentLoaders | None = None
        """The tracker of stateful loaders, which outlives the training for the evaluations that follow."""

    def install(self) -> None:
        hooks: dict[Need, Hook] = {
            POST_INIT: self._post_init,
            _TRAIN: self._train,
            self._kind.LOOP: self._loop,
            Need(f"{TRAINER}.evaluation_loop", ("dataloader",)): self._evaluation_loop,
        }
        for need, method in self._kind.HOOKS.items():
            hooks[need] = functools.partial(self._in_training, need, method)
        if obstacle := why_unfit([*hooks, *saves.needs()]):
            fall_back_in(POST_INIT.target, obstacle)
            fall_back_in(_TRAIN.target, obstacle)
            return
        persistent.install()
        install_hooks(hooks)
        present = [name for name in coverage.LOOP if hasattr(Trainer, name)]
        self._methods = {name: inspect.getattr_static(Trainer, name) for name in present}

    def _in_training(self, need: Need, method: str, call: Call) -> object:
        training = self._training
        if training is None or not training.is_covered:
            return call()
        is_method = "." in need.target.partition(":")[2]
        if is_method and not training.owns(call.instance):
            return call()
        return getattr(training, method)(call)

    def _post_init(self, call: Call) -> None:
        """Check the training arguments before ``__post_init__`` initializes the process group.

        Falling back at this point leaves the ranks with torch's own group.
        """
        if obstacle := coverage.why_not_arguments(call.instance):
            controller.fall_back(obstacle)
        call()

    def _train(self, call: Call) -> None:
        if self._has_trained:
            controller.fall_back(Unsupported.SECOND_TRAIN())
        elif obstacle := coverage.why_not_trainer(call.instance, self._methods, call["trial"]):
            controller.fall_back(obstacle)
        elif split := coverage.sharding_of(call.instance):
            controller.observe_sharding(split)
        self._has_trained = True
        controller.observe_resizes(coverage.why_not_resized(call.instance))
        controller.observe_framework(
            "Trainer",
            functools.partial(saves.step_of, call.instance, call["resume_from_checkpoint"]),
        )
        if controller.is_resuming():
            call(resume_from_checkpoint=None)  # the checkpoint is older than the state in memory
        else:
            call()

    def _loop(self, call: Call) -> None:
        outer, self._training = self._training, None
        try:
            if controller.recovery.is_active:
                self._persistent = persistent.PersistentLoaders()
                self._training = self._kind(call.instance, self._persistent)
            if self._training is not None and self._training.sizing.batching.is_adjusted:
                call(batch_size=call.instance._train_batch_size)
            else:
                call()
            if self._training is not None and self._training.is_covered:
                # The best checkpoint may be gone by now, which is only a warning.
                controller.recovery.weights_loaded()
        finally:
            self._training = outer
            if outer is None:  # or the trainer would never be freed
                controller.observe_tallies(tuple)

    def _evaluation_loop(self, call: Call) -> None:
        controller.leave_if_discarded()
        for name, loader in getattr(call.instance, "_eval_dataloaders", {}).items():
            if loader is call["dataloader"] and self._persistent is not None:
                try:
                    self._persistent.add(loader, f"evaluation {name}")
                except NotRepeatable as error:
                    controller.recovery.restart(error.obstacle)
        call()


def _count_missing(kind: type[Training]) -> int:
    return sum(len(need.missing()) for need in (kind.LOOP, *kind.HOOKS))
