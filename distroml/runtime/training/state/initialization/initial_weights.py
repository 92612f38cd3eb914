"""The weights that a run begins with. They are in the model before anything is derived from them.

The model is built first, so the weights of ``init_from`` come later, and the parameters of a model that fits on no rank
stay hollow. Both are made up for at the moment when the user's code reads a weight; most never does. Copies that
``build_model`` has made get the same weights as the model.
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
    kept_by,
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
    is_followed,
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

CUT_THE_MODEL = frozenset({"fsdp", "hsdp", "pipeline", "tensor", "hybrid"})
"""Strategies under which no rank keeps all parameters."""
OURS = "_distroml_"
"""What the runtime's attributes of an adapter begin with."""
OnBuilt = Callable[[ModelBuilder, nn.Module], None]
"""Is shown a new model before it is moved to its device, and before tensors of the meta device get memory."""
OtherWeights = Callable[[nn.Module], Mapping[str, Tensor]]
"""Gives weights for a model by the names in its ``state_dict``, each read when it is asked for."""


class FirstWeights:
    """Those of the model that an adapter has built last."""

    # Searches of the adapter's attributes, such as that for generators, do not look into slots.
    __slots__ = (
        "_adapter", "_copies", "_count", "_given", "_given_as", "_has_tried", "_initializer", "_relations", "_zeroed", "derived",
        "has_missed", "model", "of_job", "on_built", "origins", "used",
    )  # fmt: skip

    def __init__(self, adapter: ModelBuilder) -> None:
        self._adapter = adapter
        self.of_job: OtherWeights | None = None
        """Those of ``init_from.weights_only``, while the run is to begin with them."""
        self.on_built: OnBuilt | None = None
        self.derived: DerivedStateHooks | None = None
        """Of the state that the process has built for the run, if ``FrameworkAdapter.new_state`` did that."""
        self._forget(nn.Module())

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the adapter, such as that of a loader's process, has no use for it."""
        return type(None), ()

    def _forget(self, model: nn.Module) -> None:
        self.model, self.origins = model, Origins()
        self.used: set[Origin] = set()
        """The values of the model's tensors, and of their copies, that other tensors may depend on."""
        self.has_missed = False
        """Whether weights were used while this process could not have the right ones."""
        self._relations, self._initializer = Relations(), Initializer(self._adapter, model, {})
        self._copies: set[Tensor] = set()
        self._given: Mapping[str, Any] | None = None
        self._given_as: dict[Tensor, str] = {}
        self._zeroed: set[Tensor] = set()
        """Tensors of the meta device that wait for ``init_from``."""
        self._has_tried = False
        self._count: int | None = None
        """Of the tensors in the file, once they are in the model permanently."""

    def close(self) -> None:
        """The run has its state. Let go of files and notes."""
        self.of_job = None
        self._forget(nn.Module())

    # --- building ----------------------------------------------------------------------------------------------

    def build_model(self) -> nn.Module:
        """What the adapter's ``build_model`` makes, ready for ``build_optimizer``.

        Where the strategy cuts the model, only its buffers go to the device. Parameters wait on the host until they are cut, and
        those of the meta device become hollow.
        """
        adapter, origins = self._adapter, Origins()
        with origins if arithmetic_flags.tracks_derived_state() else nullcontext():
            model = adapter.build_model(adapter.spec)
        built = dict(model.named_parameters(remove_duplicate=False))
        if (start := adapter.spec.init_from) is not None and start.file is not None:
            untie(model, start.file)
        if self.on_built is not None:
            self.on_built(adapter, model)
        self._forget(model)
        self.origins = origins
        if arithmetic_flags.tracks_derived_state():
            self._relations = relations_of(model, origins, adapter)
            self._initializer = Initializer(adapter, model, self._relations.constants)
            self._refuse_tied_copies(built)
        is_whole = adapter.spec.distributed.kind not in CUT_THE_MODEL
        has_used_meta = any(one.device.type == "meta" for one in origins.alive())
        self._leave_meta(is_whole)
        if arithmetic_flags.tracks_derived_state():
            self._serve_copies()
        if has_used_meta:
            beside = self.names(without=model.modules())
            guard_meta_modules({at: one for at, one in beside if isinstance(one, nn.Module)})
        if is_whole:
            return model.to(adapter.device)
        for buffer in model.buffers():
            fill(buffer, buffer.to(adapter.device))
        return model

    def _refuse_tied_copies(self, built: Mapping[str, Tensor]) -> None:
        copied = {one.source for one in self._relations.copies.values()}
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
        """Load the initial weights now if ``build_model`` has used some, beyond the model's ``state_dict``."""
        relations, weights = self._relations, self._listed()
        listed = set(weights)
        for tensor, copy in relations.copies.items():
            if copy.source in weights:
                weights.add(tensor)
        # Other tensors, such as tables of positions, are the same wherever the model is built.
        self._copies = weights - listed
        self.used = {one for tensor in listed for one in relations.origins.get(tensor, ())}
        results = {origin for one, origin in relations.computed.items() if one not in listed}
        # What TorchScript does is not seen.
        is_scripted = any(isinstance(one, ScriptModule) for one in self.model.modules())
        if self._copies or is_scripted or descendants(results | self.origins.as_numbers, self.used):
            self.ensure_loaded()
        self._follow(set())
        # In the order of their making: those of the meta device get new origins, which number them in checkpoints.
        self.used |= {self.origins.of(one) for one in relations.copies if one in self._copies}

    @contextmanager
    def readable(self, *, for_good: bool) -> Iterator[None]:
        """Meanwhile whatever reads a tensor of the model finds its initial weights.

        Args:
            for_good: whether what is done to the weights meanwhile stays; else a file is loaded once more.
        """
        origins, count = self.origins, self._count
        listed = self._listed()
        weights = [one for one in weights_of(self.model) if one in listed or is_hollow(one)]
        on_demand = OnDemand(weights, origins, self.ensure_loaded, self._value, self.used)
        origins.before_use = on_demand.before_use
        try:
            with origins if arithmetic_flags.tracks_derived_state() else nullcontext():
                yield
        finally:
            origins.before_use = None
            on_demand.take_back()
            self._count = self._count if for_good else count

    def is_copy(self, tensor: Tensor) -> bool:
        """Whether ``build_model`` made it as a copy of one in the model's ``state_dict``, and is not in there itself."""
        return tensor in self._copies

    def placeholders(self) -> dict[str, Tensor]:
        """Return the model's tensors that still wait for ``init_from``, each under its first name.

        Anything may be written into them, since every way to a state overwrites them.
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
        """What the adapter keeps, by the names that its code has for it."""
        own = vars(self._adapter).items()
        roots = {f"self.{name}": one for name, one in own if not name.startswith(OURS)}
        return kept_by(roots, without=[self._adapter, *without])

    # --- the weights of init_from ------------------------------------------------------------------------------

    def load(self, state: TrainState, file: str) -> int:
        """Make the weights of ``file`` those that the run begins with, and count them.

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
        """The weights are about to be used. A process that cannot load them continues, since it may be given a later state."""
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
        """The weights that come from elsewhere. A job that resumes from another's step begins as that one did."""
        if self._given is None:
            start = self._adapter.spec.init_from
            given: Mapping[str, Any] = {}
            if start is not None and start.file is not None:
                given = weights_for(self.model, start.file)
            elif self.of_job is not None:
                given = self.of_job(self.model)
            listed = self.model.state_dict(keep_vars=True).items()
            self._given_as = {
                one: name for name, one in listed if name in given and isinstance(one, Tensor)
            }
            self._given = given
        return self._given

    def _load(self) -> int:
        start, relations = self._adapter.spec.init_from, self._relations
        assert start is not None
        if start.file is not None or start.weights_only:
            self._tell_of_twins()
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
            given = self._open()
            for tensor, name in self._given_as.items():
                if not is_hollow(tensor):
                    _put(tensor, given[name])
        self._follow(changed)
        return self._count or 0

    def _follow(self, changed: set[Tensor]) -> None:
        """Give copies the values of their sources, where they have none or those have ``changed``."""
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
        """Warn of what ``build_model`` has made of weights that are about to be replaced."""
        relations = self._relations
        replaced = {one for tensor in self._given_as for one in relations.origins.get(tensor, ())}
        stale = descendants(set(relations.computed.values()), replaced)
        found = {one for one, origin in relations.computed.items() if origin in stale}
        found -= self._given_as.keys()
        if not found:
            return
        plain, modules = plain_names(self.model), list(self.model.modules())
        beside = [(at, one) for at, one in self.names(modules) if isinstance(one, Tensor)]
        inside = [(f"'{plain(at)}'", one) for at, one in tensors_of(self.model)]
        for name, tensor in (*inside, *beside):
            if tensor in found and tensor not in self._zeroed:
                guesses.unsure(
                    f"the initial value of {name}",
                    f"build_model computes {name} from weights that init_from replaces afterwards.",
                    "It stays as build_model computed it.",
                    "To derive it from the loaded weights, compute it in build_optimizer.",
                )
                break  # a model may have hundreds of them
        for path, module in self.model.named_modules():
            for leaf, one in vars(module).items():
                if isinstance(one, Tensor) and one in found and not is_recomputed(module, leaf):
                    name = plain(f"{path}.{leaf}".lstrip("."))
                    say(f"'{name}' stays as build_model computed it, before init_from was read.")

    def _tell_of_twins(self) -> None:
        """Name the models that equal this one without being known as its copies: their weights may be meant to stay."""
        own = list(self.model.parameters())
        for name, other in vars(self._adapter).items():
            theirs = list(other.parameters()) if isinstance(other, nn.Module) else []
            if own and len(theirs) == len(own) and all(map(self._is_twin, theirs, own)):
                say(
                    f"self.{name} has the weights that build_model gave the model, and keeps them. For those of init_from, "
                    "make it by copy.deepcopy(model) in build_optimizer."
                )

    def _is_twin(self, other: Tensor, own: Tensor) -> bool:
        if other is own or self.is_copy(other) or not (is_followed(other) and is_followed(own)):
            return False
        return other.device == own.device and torch.equal(other, own)

    # --- values for tensors without any ------------------------------------------------------------------------

    def of_hollow(self, parameters: Collection[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
        """Values for hollow parameters, one at a time."""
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
            for tensor in [one for one in self._given_as if one in left]:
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
        for tensor in [one for one in copies if one in left]:
            yield tensor, self._value(copies[tensor].source).to(tensor.dtype, copy=True)

    def _may_stay_unset(self, tensor: Tensor) -> bool:
        """A job that resumes from another's step needs no first values for what the checkpoint has."""
        start = self._adapter.spec.init_from
        goes_on = start is not None and start.file is None and not start.weights_only
        may = goes_on and tensor in self._listed()
        self.has_missed |= may
        return may

    def _listed(self) -> set[Tensor]:
        entries = self.model.state_dict(keep_vars=True).values()
        return {one for one in entries if isinstance(one, Tensor)}


def first_weights_of(adapter: ModelBuilder) -> FirstWeights:
    """The one that belongs to an adapter."""
    name = f"{OURS}first_weights"
    found: FirstWeights = vars(adapter).get(name) or FirstWeights(adapter)
    vars(adapter)[name] = found
    return found


def first_weights(
    adapter: ModelBuilder, model: nn.Module, wanted: Collection[nn.Parameter] | None = None
) -> Iterator[tuple[Tensor, Tensor]]:
    """The ``wanted`` parameters of a new model (None: all) with their values. Copy what is needed before the next one."""
    parameters = list(model.parameters() if wanted is None else wanted)
    yield from ((one, one.detach()) for one in parameters if not is_hollow(one))
    yield from first_weights_of(adapter).of_hollow(list(filter(is_hollow, parameters)))


def _warn_of_master_weights(state: TrainState) -> None:
    for optimizer in optimizers_of(state).values():
        for parameter, slots in optimizer.state.items():
            if not isinstance(parameter, Tensor) or not isinstance(slots, dict):
                continue
            for slot, one in slots.items():
                is_like = isinstance(one, Tensor) and one.shape == parameter.shape and one.any()
                if is_like and torch.equal(one.to(parameter), parameter):
                    guesses.unsure(
                        f"the optimizer's {slot!r}",
                        f"The optimizer's {slot!r} seems to be a copy of the weights that the adapter's own new_state has made.",
                        "init_from.file does not reach it, so the first update may undo the file.",
                        "Let new_state call super().new_state().",
                    )
                    return


def _put(tensor: Tensor, values: Tensor) -> None:
    tensor.detach().copy_(values)
