"""Loads a run's initial weights into the model before user code derives anything from them.

The model is built before the weights of ``init_from`` are read, and the parameters of a model that is too large for one
rank stay hollow (without memory). In both cases the values are supplied lazily when user code reads a weight, which
most code never does. Copies created in ``build_model`` get the same weights as the model.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.jit import ScriptModule

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side import start_progress
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.initialization.derived import (
    Relations,
    reachable_from,
    relations_of,
    weights_of,
)
from distroml.runtime.training.state.initialization.meta_init import (
    Initializer,
    guard_meta_modules,
    is_recomputed,
    refuse_loose_tensors,
)
from distroml.runtime.training.state.initialization.on_demand import OnDemand
from distroml.runtime.training.state.initialization.origins import (
    Origin,
    Origins,
    descendants,
    is_trackable,
)
from distroml.runtime.training.state.initialization.protocols import DerivedStateHooks, ModelBuilder
from distroml.runtime.training.state.initialization.weights_file import (
    load_weights,
    untie,
    weights_for,
)
from distroml.runtime.training.state.modules.as_built import tensors_of
from distroml.runtime.training.state.modules.meta_parameters import fill, hollow, is_hollow
from distroml.runtime.training.state.modules.module_names import plain_names
from distroml.runtime.training.state.train_state import TrainState, optimizers_of

MODEL_SHARDING_STRATEGIES = frozenset({"fsdp", "hsdp", "pipeline", "tensor", "hybrid"})
"""Strategies under which no rank keeps all parameters."""
OURS = "_distroml_"
"""The name prefix of the attributes that the runtime adds to an adapter."""
OnBuilt = Callable[[nn.Module], None]
"""A callback that inspects a new model before it is moved to its device or its meta tensors are allocated."""
OtherWeights = Callable[[nn.Module], Mapping[str, Tensor]]
"""A callback that returns lazily read weights for a model, keyed by ``state_dict`` name."""


class FirstWeights:
    """Builds an adapter's model, and supplies initial weights to the most recently built model and its copies."""

    # Searches of the adapter's attributes, such as that for generators, do not look into slots.
    __slots__ = (
        "_adapter", "_copies", "_count", "_given", "_given_as", "_has_tried", "_initializer", "_relations", "_zeroed", "derived",
        "has_missed", "model", "of_job", "on_built", "origins", "used",
    )  # fmt: skip

    def __init__(self, adapter: ModelBuilder) -> None:
        self._adapter = adapter
        self.of_job: OtherWeights | None = None
        """The source of the weights of ``init_from.weights_only``, if the run is going to start from them."""
        self.on_built: OnBuilt | None = None
        self.derived: DerivedStateHooks | None = None
        """The tracker of derived tensors, set when ``FrameworkAdapter.new_state`` builds the run's state."""
        self._forget(nn.Module())

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, since copies of the adapter, such as in a data loader process, do not need this."""
        return type(None), ()

    def _forget(self, model: nn.Module) -> None:
        self.model, self.origins = model, Origins()
        self.used: set[Origin] = set()
        """The values of the model's tensors, and of their copies, that other tensors may depend on."""
        self.has_missed = False
        """Whether code used the weights while those of ``init_from`` were unavailable to this process."""
        self._relations, self._initializer = Relations(), Initializer(self._adapter, model, {})
        self._copies: set[Tensor] = set()
        self._given: Mapping[str, Any] | None = None
        self._given_as: dict[Tensor, str] = {}
        self._zeroed: set[Tensor] = set()
        """Tensors of the meta device that wait for ``init_from``."""
        self._has_tried = False
        self._count: int | None = None
        """The number of tensors loaded from the file, or None if the file still has to be loaded."""

    def close(self) -> None:
        """Release weight files and tracking data once the run has its state."""
        self.of_job = None
        self._forget(nn.Module())

    # --- building ----------------------------------------------------------------------------------------------

    def build_model(self) -> nn.Module:
        """Call the adapter's ``build_model``, and prepare the model for ``build_optimizer``.

        If the strategy shards the model, only buffers move to the device. Parameters stay on the host until they are
        sharded, and meta parameters become hollow.
        """
        adapter, origins = self._adapter, Origins()
        with origins if arithmetic_flags.tracks_derived_state() else nullcontext():
            model = adapter.build_model(adapter.spec)
        built = dict(model.named_parameters(remove_duplicate=False))
        if (start := adapter.spec.init_from) is not None and start.file is not None:
            untie(model, start.file)
        if self.on_built is not None:
            self.on_built(model)
        self._forget(model)
        self.origins = origins
        if arithmetic_flags.tracks_derived_state():
            self._relations = relations_of(model, origins, adapter)
            self._initializer = Initializer(adapter, model, self._relations.constants)
            self._refuse_tied_copies(built)
        is_whole = adapter.spec.distributed.kind not in MODEL_SHARDING_STRATEGIES
        has_used_meta = any(storage.device.type == "meta" for storage in origins.alive())
        self._leave_meta(is_whole)
        if arithmetic_flags.tracks_derived_state():
            self._serve_copies()
        if has_used_meta:
            beside = self.names(without=model.modules())
            guard_meta_modules({at: value for at, value in beside if isinstance(value, nn.Module)})
        if is_whole:
            return model.to(adapter.device)
        for buffer in model.buffers():
            fill(buffer, buffer.to(adapter.device))
        return model

    def _refuse_tied_copies(self, built: Mapping[str, Tensor]) -> None:
        copied = {copy.source for copy in self._relations.copies.values()}
        for name, parameter in self.model.named_parameters(remove_duplicate=False):
            if parameter is not built[name] and built[name] in copied:
                raise InvalidSpec(
                    f"init_from.file unties '{name}' from the weight that it is tied to, and build_model has copied the model "
                    "before that. Make the copy in build_optimizer.",
                    field="init_from.file",
                )

    def _leave_meta(self, is_whole: bool) -> None:
        model, device = self.model, self._adapter.device
        missing = {tensor for _, tensor in tensors_of(model) if tensor.is_meta}
        if missing:
            refuse_loose_tensors(model, self._relations.copies)
            later = set() if is_whole else missing & set(model.parameters())
            for tensor, values in self._values(missing - later, zeros_on=device):
                fill(tensor, values.to(device))
            for parameter in model.parameters():
                if parameter in later:
                    hollow(parameter, device)

    def _serve_copies(self) -> None:
        """Update the copies that ``build_model`` made of the weights, first loading ``init_from`` if anything depends
        on it.
        """
        relations, weights = self._relations, self._listed()
        listed = set(weights)
        for tensor, copy in relations.copies.items():
            if copy.source in weights:
                weights.add(tensor)
        # Other tensors, such as tables of positions, are the same wherever the model is built.
        self._copies = weights - listed
        self.used = {origin for tensor in listed for origin in relations.origins.get(tensor, ())}
        results = {origin for tensor, origin in relations.computed.items() if tensor not in listed}
        # Operations inside TorchScript cannot be tracked.
        is_scripted = any(isinstance(module, ScriptModule) for module in self.model.modules())
        if self._copies or is_scripted or descendants(results | self.origins.as_numbers, self.used):
            self.ensure_loaded()
        self._refresh_copies(set())
        # Keep creation order: meta tensors get new origins here, and their numbers identify them in checkpoints.
        self.used |= {
            self.origins.of(tensor) for tensor in relations.copies if tensor in self._copies
        }

    @contextmanager
    def readable(self, *, for_good: bool) -> Iterator[None]:
        """Supply the initial weights on demand to any code that reads a model tensor within the context.

        Args:
            for_good: whether changes to the weights persist. If False, the weights file is loaded again later.
        """
        origins, count = self.origins, self._count
        listed = self._listed()
        weights = [
            tensor for tensor in weights_of(self.model) if tensor in listed or is_hollow(tensor)
        ]
        on_demand = OnDemand(weights, origins, self.ensure_loaded, self._value, self.used)
        origins.before_use = on_demand.before_use
        try:
            with origins if arithmetic_flags.tracks_derived_state() else nullcontext():
                yield
        finally:
            origins.before_use = None
            on_demand.release()
            self._count = self._count if for_good else count

    def is_copy(self, tensor: Tensor) -> bool:
        """Return whether ``tensor`` is outside the ``state_dict`` and was copied from it by ``build_model``."""
        return tensor in self._copies

    def placeholders(self) -> dict[str, Tensor]:
        """Return the zero-filled model tensors that await the weights of ``init_from``, each under its first name.

        Callers may write anything into them, since loading any state overwrites them.
        """
        if not self._zeroed or type(self.model).load_state_dict is not nn.Module.load_state_dict:
            return {}
        plain = plain_names(self.model)
        names: dict[Tensor, str] = {}
        for name, entry in self.model.state_dict(keep_vars=True).items():
            if isinstance(entry, Tensor) and entry in self._zeroed and entry.is_contiguous():
                names.setdefault(entry, plain(name))
        return {name: tensor.detach() for tensor, name in names.items()}

    def names(self, without: Iterable[Any] = ()) -> Iterator[tuple[str, Any]]:
        """Yield the objects reachable from the adapter's attributes, with paths such as ``self.ema.weight``."""
        own = vars(self._adapter).items()
        roots = {f"self.{name}": value for name, value in own if not name.startswith(OURS)}
        return reachable_from(roots, without=[self._adapter, *without])

    # --- the weights of init_from ------------------------------------------------------------------------------

    def load(self, state: TrainState, file: str) -> int:
        """Load ``file`` as the run's initial weights, and return the number of tensors loaded.

        Raises:
            InvalidSpec: it cannot be read, or does not fit.
        """
        if state.model is not self.model:  # the adapter has a ``new_state`` of its own
            if arithmetic_flags.tracks_derived_state():
                _warn_of_master_weights(state)
            return load_weights(state.model, file)
        count = self._load() if self._count is None else self._count
        if self.has_missed:
            guesses.unsure(
                "init_from.file",
                f"init_from.file: {file} could not be read yet when the optimizer or a copy of the model was made from the weights.",
                "The model has the file's weights now, but what was made earlier may have those of build_model.",
                "Put the file there before the job starts.",
            )
        return count

    def ensure_loaded(self) -> None:
        """Try once to load the weights of ``init_from`` before they are used.

        If they are unavailable, this only sets ``has_missed``, since the process may receive a later state anyway.
        """
        start = self._adapter.spec.init_from
        if start is None or self._has_tried:
            return
        self._has_tried = True
        if start.weights_only and start.file is None and self.of_job is None:
            self.has_missed = True
            return
        try:
            self._open()
        except InvalidSpec:
            self.has_missed = True
        else:
            self._load()

    def _open(self) -> Mapping[str, Any]:
        """Open and cache the weights of ``init_from``. They are empty for a job that resumes another job's step."""
        if self._given is None:
            start = self._adapter.spec.init_from
            weights: Mapping[str, Any] = {}
            if start is not None and start.file is not None:
                weights = weights_for(self.model, start.file)
            elif self.of_job is not None:
                weights = self.of_job(self.model)
            listed = self.model.state_dict(keep_vars=True).items()
            self._given_as = {
                entry: name
                for name, entry in listed
                if name in weights and isinstance(entry, Tensor)
            }
            self._given = weights
        return self._given

    def _load(self) -> int:
        start, relations = self._adapter.spec.init_from, self._relations
        assert start is not None
        if start.file is not None or start.weights_only:
            self._log_identical_models()
        changed: set[Tensor] = set()
        if self._zeroed or relations.copies or relations.computed:
            self._open()
            self._check_derived()
            changed = self._zeroed | self._given_as.keys()
            missing, self._zeroed = self._zeroed - self._given_as.keys(), set()
            for tensor, values in self._values(missing):
                _put(tensor, values)
        if start.file is not None:
            self._count = load_weights(self.model, start.file)
        else:
            weights = self._open()
            for tensor, name in self._given_as.items():
                if not is_hollow(tensor):
                    _put(tensor, weights[name])
        self._refresh_copies(changed)
        return self._count or 0

    def _refresh_copies(self, changed: set[Tensor]) -> None:
        """Refresh the copies that have no values yet or whose source is in ``changed``."""
        for tensor, (source, is_earlier) in self._relations.copies.items():
            is_due = tensor.is_meta or source in changed
            if not is_due or tensor in self._given_as or is_hollow(tensor):
                continue
            changed.add(tensor)
            if is_earlier and source in self._given_as:
                values = self._open()[self._given_as[source]]
            else:
                values = self._value(source)
            if tensor.is_meta:
                fill(tensor, values.detach().to(self._adapter.device, tensor.dtype, copy=True))
            else:
                _put(tensor, values)

    def _check_derived(self) -> None:
        """Warn about tensors that ``build_model`` computed from weights that ``init_from`` will replace."""
        relations = self._relations
        replaced = {
            origin for tensor in self._given_as for origin in relations.origins.get(tensor, ())
        }
        stale = descendants(set(relations.computed.values()), replaced)
        stale_tensors = {tensor for tensor, origin in relations.computed.items() if origin in stale}
        stale_tensors -= self._given_as.keys()
        if not stale_tensors:
            return
        plain, modules = plain_names(self.model), list(self.model.modules())
        beside = [(at, value) for at, value in self.names(modules) if isinstance(value, Tensor)]
        inside = [(f"'{plain(at)}'", tensor) for at, tensor in tensors_of(self.model)]
        for name, tensor in (*inside, *beside):
            if tensor in stale_tensors and tensor not in self._zeroed:
                guesses.unsure(
                    f"the initial value of {name}",
                    f"build_model computes {name} from weights that init_from replaces afterwards.",
                    "It stays as build_model computed it.",
                    "To derive it from the loaded weights, compute it in build_optimizer.",
                )
                break  # a model may have hundreds of them
        for path, module in self.model.named_modules():
            for leaf, value in vars(module).items():
                if (
                    isinstance(value, Tensor)
                    and value in stale_tensors
                    and not is_recomputed(module, leaf)
                ):
                    name = plain(f"{path}.{leaf}".lstrip("."))
                    say(f"'{name}' stays as build_model computed it, before init_from was read.")

    def _log_identical_models(self) -> None:
        """Log the adapter's models that equal the main model but are not known copies, and so keep their weights."""
        own = list(self.model.parameters())
        for name, other in vars(self._adapter).items():
            other_parameters = list(other.parameters()) if isinstance(other, nn.Module) else []
            if (
                own
                and len(other_parameters) == len(own)
                and all(map(self._is_twin, other_parameters, own))
            ):
                say(
                    f"self.{name} has the weights that build_model gave the model, and keeps them. For those of init_from, "
                    "make it by copy.deepcopy(model) in build_optimizer."
                )

    def _is_twin(self, other: Tensor, own: Tensor) -> bool:
        if other is own or self.is_copy(other) or not (is_trackable(other) and is_trackable(own)):
            return False
        return other.device == own.device and torch.equal(other, own)

    # --- values for tensors without any ------------------------------------------------------------------------

    def of_hollow(self, parameters: Collection[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield initial values for ``parameters``, which have no memory, as (parameter, values) pairs one at a time."""
        if parameters:
            self._open()
        return self._values(parameters)

    def _value(self, tensor: Tensor) -> Tensor:
        if not tensor.is_meta and not is_hollow(tensor):
            return tensor.detach()
        ((_, values),) = self._values([tensor])
        return values

    def _values(
        self, wanted: Collection[Tensor], zeros_on: torch.device | None = None
    ) -> Iterator[tuple[Tensor, Tensor]]:
        left, copies = set(wanted), self._relations.copies
        if self._given is not None:
            for tensor in [tensor for tensor in self._given_as if tensor in left]:
                left.remove(tensor)
                yield tensor, self._given[self._given_as[tensor]].detach().to(tensor.dtype)
        elif self._adapter.spec.init_from is not None:
            for tensor in left & self._listed():
                left.remove(tensor)
                if tensor.is_meta:
                    self._zeroed.add(tensor)
                start_progress.advanced()
                yield tensor, torch.zeros(tensor.shape, dtype=tensor.dtype, device=zeros_on)
        yield from self._initializer.values(left - copies.keys(), self._may_stay_unset)
        for tensor in [tensor for tensor in copies if tensor in left]:
            yield tensor, self._value(copies[tensor].source).to(tensor.dtype, copy=True)

    def _may_stay_unset(self, tensor: Tensor) -> bool:
        """Return whether a tensor may stay uninitialized because another job's checkpoint will overwrite it."""
        start = self._adapter.spec.init_from
        resumes = start is not None and start.file is None and not start.weights_only
        may = resumes and tensor in self._listed()
        self.has_missed |= may
        return may

    def _listed(self) -> set[Tensor]:
        entries = self.model.state_dict(keep_vars=True).values()
        return {entry for entry in entries if isinstance(entry, Tensor)}


def first_weights_of(adapter: ModelBuilder) -> FirstWeights:
    """Return the adapter's ``FirstWeights``, creating it on first use."""
    name = f"{OURS}first_weights"
    weights: FirstWeights = vars(adapter).get(name) or FirstWeights(adapter)
    vars(adapter)[name] = weights
    return weights


def first_weights(
    adapter: ModelBuilder, model: nn.Module, wanted: Collection[nn.Parameter] | None = None
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the ``wanted`` parameters (default: all) with their initial values. Copy each before advancing."""
    parameters = list(model.parameters() if wanted is None else wanted)
    yield from (
        (parameter, parameter.detach()) for parameter in parameters if not is_hollow(parameter)
    )
    yield from first_weights_of(adapter).of_hollow(list(filter(is_hollow, parameters)))


def _warn_of_master_weights(state: TrainState) -> None:
    for optimizer in optimizers_of(state).values():
        for parameter, slots in optimizer.state.items():
            if not isinstance(parameter, Tensor) or not isinstance(slots, dict):
                continue
            for slot, value in slots.items():
                is_like = (
                    isinstance(value, Tensor) and value.shape == parameter.shape and value.any()
                )
                if is_like and torch.equal(value.to(parameter), parameter):
                    guesses.unsure(
                        f"the optimizer's {slot!r}",
                        f"The optimizer's {slot!r} seems to be a copy of the weights that the adapter's own new_state has made.",
                        "init_from.file does not reach it, so the first update may undo the file.",
                        "Let new_state call super().new_state().",
                    )
                    return


def _put(tensor: Tensor, values: Tensor) -> None:
    tensor.detach().copy_(values)
