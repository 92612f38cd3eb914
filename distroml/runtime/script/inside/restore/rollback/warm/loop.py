"""One rank's way through the generations of its loop: it records, goes dry after a failure, and joins the next."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final, Protocol

import torch
from torch import Tensor, nn

from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.model.reports import is_peer_connection_error
from distroml.runtime.accelerators.health.device_errors import network_error_in
from distroml.runtime.script.inside import log, rehearsal
from distroml.runtime.script.inside.groups.detachable.link import link, store_of_generation
from distroml.runtime.script.inside.groups.recorded import Recording, replay_if_rehearsing
from distroml.runtime.script.inside.restore.rollback import training as trainings
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.restore.rollback.kept.starts.review import end_setup
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.restore.rollback.warm.orders import HOLD_S, Orders
from distroml.runtime.script.inside.restore.rollback.warm.rejoined import Rejoined, restart
from distroml.runtime.script.inside.state import sleep
from distroml.runtime.script.inside.state.capture import shards
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.inside.state.inventory.hooks import Hooks
from distroml.runtime.script.inside.state.loaders import tracking
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends.gloo import SLOWEST_TIMEOUT_S
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.state.values.torch_calls import tensors_among
from distroml.runtime.training.state.values.variables.native import is_sharded

RECORDED_STEPS: Final = 3
REHEARSED_STEPS: Final = 2
"""DDP regroups its buckets in its second step, and a compiled function may be compiled again there."""
MAX_RECOVERIES: Final = 100
"""The number of failures after which a process is replaced. Each leaves it some idle threads of torch's old groups."""
LOOK_S: Final = 1.0
"""The interval at which a rank checks whether it could stay."""
LEAVING_S: Final = 5.0


class Objects(Protocol):
    """What the steps of a script's own loop, or of a framework's, change."""

    hooks: Hooks

    @property
    def modules(self) -> Mapping[str, nn.Module]: ...
    def inventory(self) -> Inventory: ...
    def note_use(self) -> None:
        """Make the next restoration undo what this process's steps have done."""


def begin(
    every: int | None, obstacle: Obstacle | None, training: Training | None
) -> WarmLoop | None:
    """Begin a loop as ``rollback.training.begin`` does, unless ``peek`` has given its ``training``.

    A process that rehearses connects only when it is released.
    """
    if recorded := replay_if_rehearsing():
        if obstacle or WarmLoop.current is not None:
            rehearsal.refuse(obstacle or NotWarm.LATER_LOOP())
        return WarmLoop(None, every, recorded)
    if (earlier := WarmLoop.current) is not None:
        earlier.withdraw(NotWarm.LATER_LOOP())
    if (training := training or trainings.begin(every, obstacle)) is None:
        link.is_recording = False
        return None
    return WarmLoop(training, every, None)


class WarmLoop:
    """The ``Training`` of a loop in each generation, and the dry stretches between them.

    Call ``protect`` before the first step, and ``stepped`` after each. While ``is_dry``, bring the script to the boundary
    of its outermost loop, and call ``rejoin`` there.
    """

    current: WarmLoop | None = None
    _objects: Objects
    _state: State

    def __init__(
        self, training: Training | None, every: int | None, recorded: Recording | None
    ) -> None:
        WarmLoop.current = self
        self._training, self._every, self._recorded = training, every, recorded
        self.outermost = recorded.loop if recorded else None
        """The lines of the marked loop at whose boundary the process rejoins, once they are known."""
        self.decisions: list[bytes] = []
        """What the ranks of a framework have agreed on in its setup."""
        self.position: Any = None
        """A framework's first position."""
        self.why_not_back: Obstacle | None = None
        """Why the loop could not go back to an earlier step."""
        self._is_wanted = rehearsal.is_wanted()
        self._orders: Orders | None = None
        self._turn = threading.Lock()
        """Held while the process goes dry, or gives up staying."""
        self._is_armed = self._stays = self._has_left_early = False
        self._steps = self._recoveries = 0
        self._looked_s = 0.0
        self._may_step = recorded is not None and not link.recording.has_early_call
        """Whether steps on stand-ins can leave nothing wrong behind that a restart would get right."""
        self._hooks: list[Any] = []
        self._hidden: dict[Tensor, Tensor | None] = {}
        link.is_recording &= self._is_wanted
        link.recording.begin_steps()
        link.taint.stop()
        rehearsal.begin_steps()
        if self._is_wanted:
            log.rank().sandbox.watch()

    @property
    def training(self) -> Training:
        """The training of the latest generation. A rehearsal has none."""
        assert self._training is not None
        return self._training

    @property
    def is_dry(self) -> bool:
        """Whether the script's steps are being discarded."""
        return link.is_dry

    @property
    def is_rehearsing(self) -> bool:
        return self._training is None

    def wants_dry_step(self, done: int) -> bool:
        """Return whether a rehearsal that has made ``done`` steps should make another."""
        is_allowed = self.is_rehearsing and self._may_step
        return is_allowed and done < REHEARSED_STEPS and not rehearsal.skips_steps()

    def set_interval(self, every: int) -> None:
        self._every = every
        if self._training is not None:
            self._training.set_interval(every)

    def protect(self, objects: Objects, state: State | None = None) -> None:
        """Set the objects that snapshots contain, with their ``state`` if that has been made already."""
        self._objects, self._state = objects, state or State(objects.inventory())
        if self._training is None:
            self._check_setup(objects)
            end_setup(self._state)
        else:
            self._training.protect(self._state)

    def stepped(self) -> None:
        """Note a real step boundary. If the generation has ended, wait until the process is dry."""
        if self._has_left_early:  # what it did in between was recorded as steps, not as its setup
            self._has_left_early = False
            rehearsal.withdraw(NotWarm.LEFT_EARLY())
        if not self._is_wanted or self.is_dry:
            return
        self._steps += 1
        link.recording.end_step()
        if link.is_recording and self._steps >= RECORDED_STEPS:
            self._offer()
        if self._orders is not None and self._stays and self._orders.await_discard():
            return
        if self._recorded is not None and time.monotonic() >= self._looked_s + LOOK_S:
            self._looked_s = time.monotonic()
            self._consider_staying()

    def rejoin(self, done: int) -> Training:
        """Wait for the next generation after ``done`` steps, and return its training, which has yet to ``recover``."""
        recorded = self._recorded
        assert recorded is not None
        if obstacle := self._why_not_rejoining(recorded, done):
            rehearsal.refuse(obstacle)
        self._state.settle_buckets(recorded.buckets)
        for model in self._state.modules.values():
            shards.forget_passes(model)
        self._objects.note_use()
        tracking.rewind_all()
        if self._training is None:
            sleep.until_restored(self._state.modules, self._state.optimizers)
        else:
            assert self._orders is not None
            self._remove_hooks()
            self._training.close()
            log.rank().resume_after(self._orders.await_release)
        self._stays, link.on_error, self._looked_s = False, None, 0.0
        self._recoveries += 1
        if link.names:
            link.attach(store_of_generation(timedelta(seconds=SLOWEST_TIMEOUT_S)))
        link.is_dry = False
        if (training := trainings.begin(self._every, make=Rejoined)) is None:
            restart(NotWarm.SNAPSHOTS_ENDED())
        training.protect(self._state)
        self._training = training
        return training

    def end(self) -> None:
        """Note that the script has left its loop, and end its training."""
        if self.is_rehearsing:  # if an error is on its way out, its traceback says more
            timer = threading.Timer(LEAVING_S, rehearsal.refuse, [NotWarm.LEFT_IN_DRY_STEP()])
            timer.daemon = True
            if not sys.is_finalizing():  # a thread's start would then wait for ever
                timer.start()
            return
        self._stop_staying(NotWarm.LEFT_IN_DRY_STEP() if self.is_dry else NotWarm.LOOP_ENDED())
        self._has_left_early |= self._is_wanted and self._recorded is None
        self._is_wanted = link.is_recording = False
        self.training.end()

    def withdraw(self, obstacle: Obstacle) -> None:
        """Make no process rehearse or stay from now on."""
        self._stop_staying(obstacle)
        if self._is_wanted or self._recorded is not None:
            rehearsal.withdraw(obstacle)
        self._is_wanted, self._recorded, link.is_recording = False, None, False

    def _check_setup(self, objects: Objects) -> None:
        """End a rehearsal that keeps stand-ins, and leave out its steps if they could cache what frozen weights give."""
        modules = objects.modules.values()
        parameters = [parameter for module in modules for parameter in module.parameters()]
        frozen = [parameter for parameter in parameters if not parameter.requires_grad]
        self._may_step &= not (link.taint.touches(frozen) or any(map(is_sharded, frozen)))
        buffers = [buffer for module in modules for buffer in module.buffers()]
        slots = tensors_among([optimizer.state for optimizer in self._state.optimizers])
        link.taint.check([*parameters, *buffers, *slots, *parameters_of(*self._state.optimizers)])

    # --- while it trains ---

    def _offer(self) -> None:
        link.is_recording = False
        if obstacle := self._why_not_detachable() or link.recording.obstacle:
            self.withdraw(obstacle)
            return
        orders = self._state.bucket_orders()
        self._recorded = Recording(None, link.recording, link.history, orders, self.outermost)
        of_framework = self._recorded._replace(decisions=self.decisions, position=self.position)
        of_framework._replace(opening=link.opening).offer()
        link.opening = None

    def _why_not_detachable(self) -> Obstacle | None:
        if link.obstacle or not link.names:
            return link.obstacle
        if not link.has_only_own_groups:
            return NotWarm.UNSEEN_GROUP()
        is_same = self._recorded is None or link.history == self._recorded.groups
        return None if is_same else NotWarm.CHANGING_GROUPS()

    def _consider_staying(self) -> None:
        """Tell the worker whether this process could stay after a failure."""
        training = self.training
        if isinstance(training, Rejoined) and not training.is_checked:
            return
        if obstacle := self._why_not_detachable():
            self.withdraw(obstacle)
        elif obstacle := self._why_not_staying():
            self._stop_staying(obstacle)
        elif not self._stays:
            self._orders = self._orders or Orders(self._arm, self._discard)
            self._add_hooks()
            self._stays = True
            training.is_discarded = link.on_error = self._survives
            link.on_link_error = self._loses_link
            log.rank().tell("Stays", True, link.joins_gpus)

    def _why_not_staying(self) -> Obstacle | None:
        if self._recoveries >= MAX_RECOVERIES:
            return NotWarm.MANY_RECOVERIES(count=MAX_RECOVERIES)
        if torch_compat.has_checkpoint_process():
            return NotWarm.CHECKPOINT_PROCESS()
        return self.why_not_back or rehearsal.why_not_discarding()

    def _stop_staying(self, obstacle: Obstacle) -> None:
        with self._turn:
            if self.is_dry:
                rehearsal.refuse(obstacle)
            if self._is_wanted and self._recorded is not None:
                log.rank().tell("Stays", False)
            self._stays, link.on_error = False, None
        self._remove_hooks()

    def _arm(self) -> None:
        self._is_armed = True

    def _survives(self, error: Exception) -> bool:
        """Wait for the worker's decision about an error, and return whether the step is discarded."""
        if self._orders is None or not self._stays:
            return False
        if link.joins_gpus and (found := network_error_in(str(error))):
            return self._loses_link(found) and self._orders.await_discard(HOLD_S)
        may_be_held = self._is_armed and is_peer_connection_error(str(error))
        if may_be_held:
            log.rank().tell("LostPeer")
        return self._orders.await_discard(HOLD_S * may_be_held)

    def _loses_link(self, error: str) -> bool:
        """Have the worker end the generation for an error among GPUs, and return whether this process can stay."""
        if self._stays:
            log.rank().tell("LostPeer", error)
        return self._stays

    # --- after a failure ---

    def _discard(self) -> None:
        """Go dry, wherever the script's thread is. An aborted collective leaves garbage, so its effects stop first."""
        with self._turn:
            if obstacle := self._why_not_discarding():
                rehearsal.refuse(obstacle)
            self.training.disconnect()
            self.training.verifier.stop_recording()
            log.rank().sandbox.enter(may_use_device=True, is_training=True)
            link.detach()

    def _why_not_discarding(self) -> Obstacle | None:
        if not self._stays:
            return NotWarm.NO_LONGER_STAYS()
        if log.rank().is_saving_in_background():
            return NotWarm.BACKGROUND_SAVE()
        return link.obstacle or self._why_not_staying()

    def _why_not_rejoining(self, recorded: Recording, done: int) -> Obstacle | None:
        if link.history != recorded.groups:
            return NotWarm.OTHER_GROUPS()
        if self.is_rehearsing and done < REHEARSED_STEPS and recorded.has_similar_wrappers:
            return NotWarm.SIMILAR_MODELS()
        return self._objects.hooks.change()

    def _add_hooks(self) -> None:
        hide, show = map(torch.compiler.disable, (self._hide_gradients, self._show_gradients))
        for optimizer in () if self._hooks else self._state.optimizers:
            self._hooks += (
                optimizer.register_step_pre_hook(hide),
                optimizer.register_step_post_hook(show),
            )

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def _hide_gradients(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Make the update of a discarded step cost nothing."""
        for parameter in parameters_of(optimizer) if link.is_dry else ():
            self._hidden[parameter], parameter.grad = parameter.grad, None

    def _show_gradients(self, *_: object) -> None:
        while self._hidden:
            parameter, gradient = self._hidden.popitem()
            parameter.grad = gradient
