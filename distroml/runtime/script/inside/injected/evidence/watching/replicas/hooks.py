"""Connects the checks of replicas, batches, updates and rounding to torch, and reports their findings to the worker."""

from __future__ import annotations

import functools
import math

from .... import callers
from ....hooks.features import OBSERVES
from ....hooks.table import BATCHES, ORDER, REPLICAS, ROUNDING, UPDATES, WATCH
from ..weights import plain
from . import rounding
from .checksums import combined
from .looks import Looks
from .order import Orders
from .taps import Tap, observed
from .updates import Updates

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, Protocol

    from ....hooks.features import Feature
    from ....hooks.imports import Imports
    from ....hooks.wrappers import Call

    class Watch(Protocol):
        """What the checks need of ``watch.Watch``."""

        step: int
        gpu: Any

        def act(self, action: Callable[..., object], *arguments: Any) -> None: ...
        def read(self, scalars: list[Any], then: Callable[[list[float]], None]) -> None: ...


_LIST_ITERATOR: type = type(iter([]))
MAX_PLATFORM_CHARACTERS = 100


class Checks:
    """The checks of one process. They act through the ``watch``, and end with it.

    Args:
        own_step: returns the number of completed steps if the script's loop counts them, and otherwise None.
        is_training: returns False while an optimizer's step is none of the training, as in a rehearsal.
    """

    def __init__(
        self,
        torch: Any,
        watch: Watch,
        tell: Callable[..., None],
        own_step: Callable[[], int | None],
        is_training: Callable[[], bool],
    ) -> None:
        self._torch, self._watch, self._tell, self._is_training = torch, watch, tell, is_training
        self._is_compiling = torch.compiler.is_compiling
        self.looks = Looks(torch, tell, own_step, watch.act)
        self.on_inputs: Callable[[object], None] | None = None
        """Gets the arguments of each forward pass of the training through DDP or FSDP2."""
        self._forget()

    def _forget(self) -> None:
        self._orders: Orders | None = Orders() if ORDER.is_on else None
        self._updates: Updates | None = Updates() if UPDATES.is_on else None
        self._has_scaler, self._followed_step = False, -1
        self._wants_rounding = ROUNDING.is_on

    def begin(self) -> None:
        """Start over, since the ranks begin a loop or have recovered. What they repeat then is no finding."""
        self._forget()
        self.looks.begin()

    def stop(self) -> None:
        """Make no more checks, since something else divides the script's data and combines its updates."""
        self._orders, self._wants_rounding = None, False
        self.looks.stop()

    def finish(self) -> None:
        self.looks.reader.finish()

    # --- the hooks ---

    def install(self, imports: Imports, hide: Callable[..., None]) -> None:
        """Install the hooks of the features that are on. ``hide`` keeps Dynamo from compiling some functions."""
        hide(Tap.__get__, observed, self._note_update, self._note_norm)
        for name, install in (
            ("torch.optim.optimizer", self._hook_updates),
            ("torch.nn.parallel.distributed", self._hook_ddp),
            ("torch.distributed.fsdp._fully_shard._fsdp_state", self._hook_fsdp),
            ("torch.utils.data.distributed", self._hook_sampler),
            ("torch.amp.grad_scaler", lambda module: self._hook_scaler(module.GradScaler)),
            (
                "torch.distributed.fsdp.sharded_grad_scaler",
                lambda module: self._hook_scaler(module.ShardedGradScaler),
            ),
            ("torch.nn.utils", self._hook_norms),
        ):
            imports.after(name, functools.partial(WATCH.safely, install))

    def _tap(
        self,
        feature: Feature,
        owner: type,
        name: str,
        observer: Callable[[Any, Any], object],
        is_wanted: Callable[[], bool],
    ) -> None:
        def observe(instance: Any, *arguments: object) -> None:
            self._watch.act(feature.safely, observer, instance, arguments)

        if feature.is_on and name in vars(owner):
            tap = Tap(owner, name, observe, is_wanted, self._is_compiling)
            feature.replace(owner, name, tap, OBSERVES)

    def _hook_updates(self, module: Any) -> None:
        module.register_optimizer_step_pre_hook(self._before_update)
        WATCH.note("optimizer-step")

    def _hook_ddp(self, module: Any) -> None:
        ddp, looks = module.DistributedDataParallel, self.looks

        def add(wrapper: Any, *_: object) -> None:
            WATCH.safely(looks.wrappers.add, wrapper)  # also in a rehearsal

        # The constructor calls this, and so does unpickling.
        if (name := "_build_debug_param_to_name_mapping") in vars(ddp):
            tap = Tap(ddp, name, add, lambda: True, self._is_compiling)
            WATCH.replace(ddp, name, tap, OBSERVES)

        def note(wrapper: Any, arguments: Any) -> None:
            if looks.wants_passes:
                looks.note_pass_of_ddp(wrapper, arguments)
            self._show_inputs(arguments)

        if REPLICAS.is_on or BATCHES.is_on:
            self._tap(WATCH, ddp, "_pre_forward", note, self._wants_passes)

    def _hook_fsdp(self, module: Any) -> None:
        def note(state: Any, arguments: Any) -> None:
            inputs = arguments[0][1:]  # the first is the module
            if self.looks.wants_passes:
                self.looks.note_pass_of_fsdp(state, inputs)
            if state._state_ctx.iter_forward_root is None:
                self._show_inputs(inputs)

        self._tap(BATCHES, module.FSDPState, "_root_pre_forward", note, self._wants_passes)

    def _wants_passes(self) -> bool:
        return self.looks.wants_passes or self.on_inputs is not None

    def _show_inputs(self, arguments: object) -> None:
        if self.on_inputs is not None and self._torch.is_grad_enabled():
            self.on_inputs(arguments)

    def _hook_sampler(self, module: Any) -> None:
        kind = module.DistributedSampler

        def note_pass(call: Call) -> None:
            sampler = call.arguments[0]
            # A subclass may change the order that it gets.
            if type(sampler).__iter__ is not kind.__iter__ or not sampler.shuffle:
                return
            if self._orders and type(call.result) is _LIST_ITERATOR and self._is_training():
                line = callers.line_of_training()
                self._orders.note_pass(sampler, call.result, self._watch.step, line)

        def note_epoch(call: Call) -> None:
            if self._orders is not None:
                self._orders.note_epoch(call.arguments[0])

        ORDER.observe(kind, "__iter__", after=note_pass)
        ORDER.observe(kind, "set_epoch", after=note_epoch)

    def _hook_scaler(self, kind: type) -> None:
        self._tap(UPDATES, kind, "update", self._note_scaler, lambda: self._updates is not None)

    def _hook_norms(self, utilities: Any) -> None:
        if (total_norm := getattr(utilities.clip_grad, "_get_total_norm", None)) is None:
            return

        @functools.wraps(total_norm)
        def noting(*arguments: Any, **named: Any) -> Any:
            norm = total_norm(*arguments, **named)
            if not self._is_compiling():
                self._note_norm(norm)
            return norm

        UPDATES.replace(utilities.clip_grad, "_get_total_norm", noting, OBSERVES)

    # --- what they see ---

    def _before_update(self, optimizer: Any, *_: object) -> None:
        if not self._is_compiling():
            self._note_update(optimizer)

    def _note_update(self, optimizer: Any) -> None:
        if self._is_training():
            WATCH.safely(self.looks.before_update, optimizer)
            if self._wants_rounding:
                self._watch.act(self._sample_rounding, optimizer)
            if self._orders is not None and self._orders.repeating:
                ORDER.safely(self._follow_orders, self._orders)

    def _follow_orders(self, orders: Orders) -> None:
        if self._followed_step != self._watch.step:  # several optimizers may share a step
            self._followed_step = self._watch.step
            if found := orders.stepped():
                self._orders = None
                self._tell("RepeatsOrder", found)

    def _sample_rounding(self, optimizer: Any) -> None:
        self._wants_rounding, torch = False, self._torch
        parts = (
            plain(torch, parameter)
            for group in optimizer.param_groups
            for parameter in group["params"]
        )
        if not (weights := [part for part in parts if part is not None]):
            return
        device = self._watch.gpu or weights[0].device
        if rounding.may_start_threads(torch, device, weights):
            return
        platform = rounding.platform(torch, device)[:MAX_PLATFORM_CHARACTERS]
        try:
            samples = rounding.samples(torch, device)
        except RuntimeError:  # the device is full, or lacks a kernel
            return
        self.looks.reader.read(
            samples, lambda values: self._tell("Rounds", [combined(values), platform])
        )

    def _note_scaler(self, scaler: Any, _: object) -> None:
        if not scaler.is_enabled() or scaler._scale is None:
            return
        self._has_scaler = True
        states = list(scaler._per_optimizer_states.values())
        found = [flag for state in states for flag in state["found_inf_per_device"].values()]
        if found:
            self._read_update([scaler._scale, *found], lambda scale, *flags: (any(flags), scale))

    def _note_norm(self, norm: Any) -> None:
        if self._updates is not None and not self._has_scaler:
            self._watch.act(self._read_norm, norm)

    def _read_norm(self, norm: Any) -> None:
        if (local := plain(self._torch, norm)) is not None and local.numel() == 1:
            self._read_update([local], lambda value: (math.isnan(value), None))

    def _read_update(
        self, scalars: list[Any], judge: Callable[..., tuple[bool, float | None]]
    ) -> None:
        step, updates = self._watch.step + 1, self._updates

        def note(values: list[float]) -> None:
            is_bad, scale = judge(*values)
            if updates is not None and updates is self._updates:
                scale = scale if scale is None or math.isfinite(scale) else 0.0
                if found := updates.note(step, is_bad=is_bad, scale=scale):
                    self._updates = None
                    self._tell("Skipping", found)

        self._watch.read(scalars, note)
