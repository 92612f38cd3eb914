"""Loads a run's initial weights from a file, with the same result as the model's own ``load_state_dict``.

The parts are in ``pretrained``. ``reading`` maps the tensors, ``placing`` gives them the model's names, ``own_loader`` shows what the
model's loader does with them, and ``verdict`` tells a new head from a wrong file.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side import start_progress
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.initialization.pretrained import hugging_face, lora
from distroml.runtime.training.state.initialization.pretrained.encoded import WEIGHT, EncodedLayer
from distroml.runtime.training.state.initialization.pretrained.hugging_face import (
    Computed,
    like,
    made,
)
from distroml.runtime.training.state.initialization.pretrained.libraries import is_instance
from distroml.runtime.training.state.initialization.pretrained.outline import Outline, place_of
from distroml.runtime.training.state.initialization.pretrained.own_loader import (
    Loaded,
    has_memory,
    watched,
)
from distroml.runtime.training.state.initialization.pretrained.peft_adapter import (
    SavedAdapter,
    adapter_at,
)
from distroml.runtime.training.state.initialization.pretrained.placing import Placed, placed
from distroml.runtime.training.state.initialization.pretrained.reading import snapshot_of
from distroml.runtime.training.state.initialization.pretrained.refusal import FIELD, refused, unfit
from distroml.runtime.training.state.initialization.pretrained.verdict import Differences, Verdict

NAMES_PER_LINE = 20

_logged: WeakKeyDictionary[nn.Module, list[str]] = WeakKeyDictionary()
"""The notes already logged for each model, since a file is reopened for each part of it."""


def load_weights(model: nn.Module, file: str) -> int:
    """Load the weights of ``file`` into the tensors of ``model`` that have memory, and return the number of tensors.

    Raises:
        InvalidSpec: as ``weights_for``.
    """
    return len(_weights(model, file, writes=True))


def weights_for(model: nn.Module, file: str) -> Mapping[str, Any]:
    """Return a lazy mapping of the weights in ``file``, keyed by the model's ``state_dict`` names.

    Tensors missing from the file, such as a new head, and unused ones in it are logged.

    Raises:
        InvalidSpec: the file cannot be read, or is that of another model; names it and the tensors.
    """
    return _weights(model, file, writes=False)


def new_in(model: nn.Module, file: str) -> list[str]:
    """Return the names of the model's tensors that ``file`` does not provide, such as a new head's.

    Raises:
        InvalidSpec: as ``weights_for``.
    """
    outline = Outline(model)
    return _missing(outline, _of_model(outline, snapshot_of(Path(file)), writes=False)[0])


def untie(model: nn.Module, file: str) -> None:
    """Untie the weights of a Hugging Face model that differ in ``file``, as ``from_pretrained`` does.

    A worker that cannot read the file would load two checkpoint tensors into one. For trainable weights, the optimizer
    state reveals that. Frozen weights are therefore untied only in models that are known to need the file.

    Raises:
        InvalidSpec: the model is known to need the file, and it cannot be read.
    """
    if not arithmetic_flags.loads_like_from_pretrained() or not any(
        is_instance(module, hugging_face.MODEL) for module in model.modules()
    ):
        return
    path, outline = snapshot_of(Path(file).expanduser()), Outline(model)
    scopes = {outline.prefixes[at]: module for at, module in outline.transformers.items()}
    in_doubt = tuple(
        at for at, module in scopes.items() if hugging_face.leaves_ties_to_file(module)
    )
    try:
        adapter_file = adapter_at(path, model)
        base = path if adapter_file is None else SavedAdapter(outline, adapter_file).base()
        pairs = [] if base is None else list(_not_tied(outline.own, placed(outline, base)))
    except InvalidSpec:
        if in_doubt:
            raise
        return  # it is logged when the file is loaded
    for first, name in pairs:
        tied, holder = outline.own[name], outline.holder(name)
        if name.startswith(tuple(scopes) if tied.requires_grad else in_doubt):
            parted = nn.Parameter(torch.zeros_like(tied), tied.requires_grad)
            setattr(outline.modules[holder], name[len(holder) :], parted)
            say(f"{FIELD}: {name} differs from {first} in the file, so they are not tied")


class _Weights(Mapping[str, Any]):
    def __init__(self, values: dict[str, Any]) -> None:
        self._values = values

    def __getitem__(self, name: str) -> Any:
        start_progress.advanced()
        return made(self._values[name])

    def __contains__(self, name: object) -> bool:
        return name in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def _weights(model: nn.Module, file: str, *, writes: bool) -> _Weights:
    path, outline = snapshot_of(Path(file).expanduser()), Outline(model)
    if (adapter_file := adapter_at(path, model)) is None:
        values, notes = _of_model(outline, path, writes=writes)
    else:
        adapter = SavedAdapter(outline, adapter_file)
        if (base := adapter.base()) is None:
            values, notes = dict(outline.own), ["the base is the one that build_model has loaded"]
            for name in _added_by_peft(outline):
                del values[name]
        else:
            values, notes = _of_model(outline, base, writes=writes)
            notes.insert(0, f"the base is that of {base}")
        values |= adapter.load(writes=writes)
    new = [name for name in _missing(outline, values) if not name.endswith("num_batches_tracked")]
    new += [name for name, parameter in model.named_parameters() if nn.parameter.is_lazy(parameter)]
    notes += _listed("not from the file, so as the model initializes them", new)
    if _logged.get(model) != notes:
        _logged[model] = notes
        for note in notes:
            say(f"{FIELD}: {note}")
    return _Weights(values)


def _added_by_peft(outline: Outline) -> list[str]:
    prefixes = tuple(lora.added_by_peft(outline.modules))
    return [name for name in outline.own if name.startswith(prefixes)]


def _of_model(outline: Outline, path: Path, *, writes: bool) -> tuple[dict[str, Any], list[str]]:
    """Return the weights that the file at ``path`` provides by ``state_dict`` name, and the messages to log.

    With ``writes``, also copy them into the model.
    """
    placement, own = placed(outline, path), outline.own
    mapped = placement.values.copy()
    vars(mapped).update(vars(placement.values))
    for name, value in placement.values.items():
        if isinstance(value, Computed):
            del mapped[name]
        elif name in own and _sort(value) != _sort(own[name]):
            del mapped[name]  # the loader would cast it
    load = partial(outline.model.load_state_dict, mapped, strict=False)
    loaded = watched(outline.model, own, load, writes=writes)
    if not loaded.has_reported:  # the model has a load_state_dict that does without torch's
        loaded.missing, loaded.unexpected = set(own) - set(loaded.copied), set(mapped) - set(own)
    if loaded.errors:
        raise unfit(path, loaded.errors)
    values, differences = _compared(outline, placement, loaded)
    if wrong := Verdict(outline, placement.roots, differences).wrong():
        names = dict.fromkeys(
            [*wrong, *differences.unexpected, *differences.mismatched, *differences.missing]
        )
        raise unfit(path, [_describe(name, own, placement, differences) for name in names])
    if arithmetic_flags.checks_tied_weights() and (pair := next(_not_tied(own, placement), None)):
        both = " and ".join(placement.origins[name] for name in pair)
        guesses.unsure(
            "tied weights",
            f"{FIELD}: {both} differ in the file {path}, and are one tensor here.",
            "It gets the values of the last one, as with load_state_dict.",
            "To keep both, do not tie them in build_model.",
        )
    values |= _derived(outline, values, path)
    if writes:
        with torch.no_grad():
            for name, value in values.items():
                if isinstance(value, Computed) and has_memory(own[name]):
                    own[name].copy_(value.make())
                    start_progress.advanced()
    notes = [f"the state_dict is {placement.key} of the file"] if placement.key else []
    parts = (root for root in placement.roots if not all(name.startswith(root) for name in own))
    notes += [f"the file is for '{root[:-1]}' of the model" for root in parts]
    notes += [_describe(name, own, placement, differences) for name in differences.mismatched]
    taken = mapped.keys() - loaded.unexpected - outline.model.state_dict().keys()
    notes += _listed(
        "left to the model's own loader", sorted(str(placement.origins[n]) for n in taken)
    )
    unused = {placement.origins.get(name, name) for name in loaded.unexpected}
    return values, notes + _listed("not used", sorted(map(str, unused)))


def _compared(
    outline: Outline, placement: Placed, loaded: Loaded
) -> tuple[dict[str, Any], Differences]:
    """Return the values that the model gets, and where it differs from the file."""
    own = outline.own
    offered = {name: value for name, value in placement.values.items() if name in own}
    absent = loaded.missing | loaded.unseen
    mismatched = {
        name: like(value) for name, value in offered.items() if _kind(value) != _kind(own[name])
    }
    for name, shape in loaded.mismatched.items():
        mismatched.setdefault(name, torch.empty(shape, device="meta"))
    # A copy into a tensor is one into all that are tied to it.
    renamed = {
        name: value
        for name, value in loaded.copied.items()
        if name in offered or name not in absent
    }
    for name in renamed.keys() - loaded.mismatched.keys():
        mismatched.pop(name, None)  # a hook has made it fit
    # A hook may take a tensor out of what the loader is given.
    withheld = {name for name in loaded.missing if isinstance(offered.get(name), Tensor)}
    withheld |= mismatched.keys()
    values = {name: value for name, value in offered.items() if name not in withheld}
    values |= {name: value for name, value in renamed.items() if name not in mismatched}
    missing = [
        name
        for name in _missing(outline, values)
        if name in absent and name not in mismatched and not name.endswith("num_batches_tracked")
    ]
    unexpected = {
        name: like(placement.values.get(name, torch.empty(1, device="meta")))
        for name in sorted(loaded.unexpected - placement.ignored)
    }
    return values, Differences(values.keys(), missing, mismatched, unexpected)


def _missing(outline: Outline, values: Collection[str]) -> list[str]:
    """Return the model's tensors that get no value; a file may have only one of several that are tied."""
    present = {place_of(outline.own[name]) for name in values}
    return [name for name, value in outline.own.items() if place_of(value) not in present]


def _not_tied(own: Mapping[str, Any], placement: Placed) -> Iterator[tuple[str, str]]:
    """Yield pairs of names that the model ties but for which the file has different values."""
    firsts: dict[object, str] = {}
    for name in own:
        if not isinstance(value := placement.values.get(name), Tensor):
            continue
        first = firsts.setdefault(place_of(own[name]), name)
        other = placement.values[first]
        if place_of(other) != place_of(value) and not torch.equal(value, other.to(value.dtype)):
            yield first, name


def _derived(outline: Outline, values: Mapping[str, Any], path: Path) -> dict[str, Computed]:
    """Return DoRA magnitudes recomputed from the loaded base weights. Reject other base-dependent PEFT values."""
    if all(name in values for name in _added_by_peft(outline)):
        return {}
    if setting := lora.derived_from_base(outline.model):
        raise refused(
            path,
            f"comes too late for peft, which with {setting} may compute initial values from the weights of the base. "
            "Load the base in build_model, before get_peft_model, and leave init_from out",
        )

    def parts(weight: str) -> dict[str, str]:
        prefix = weight.removesuffix(WEIGHT)
        holder = outline.modules.get(prefix)
        leaves = holder.encoded_names if isinstance(holder, EncodedLayer) else (WEIGHT,)
        return {leaf: prefix + leaf for leaf in leaves}

    def norm(layer: Any, weight: str) -> Tensor:
        holder = outline.modules.get(weight.removesuffix(WEIGHT))
        tensors = {
            leaf: made(values[name]).to(outline.own[name].dtype)
            for leaf, name in parts(weight).items()
        }
        base = holder.decode(tensors) if isinstance(holder, EncodedLayer) else tensors[WEIGHT]
        return layer.get_weight_norm(base, torch.zeros(1, device=base.device), 0.0)

    return {
        name: Computed(outline.own[name], partial(norm, layer, weight))
        for name, weight, layer in lora.magnitudes(outline.modules)
        if name not in values and all(part in values for part in parts(weight).values())
    }


def _describe(
    name: str, own: Mapping[str, Any], placement: Placed, differences: Differences
) -> str:
    if name in differences.unexpected:
        return f"{placement.origins.get(name, name)} is only in the file"
    if name in differences.mismatched:
        return f"{name} is {_kind(differences.mismatched[name])} in the file and {_kind(own[name])} here"
    return f"{name} is only in this job's model"


def _listed(what: str, names: list[str]) -> list[str]:
    """Format ``names`` as log lines that each start with ``what``."""
    return [
        f"{what}: {', '.join(names[at : at + NAMES_PER_LINE])}"
        for at in range(0, len(names), NAMES_PER_LINE)
    ]


def _sort(value: Any) -> str:
    """Return a value's numeric category. Floats of all precisions count as compatible."""
    if not isinstance(value, Tensor):
        return "no tensor"
    return "float" if value.is_floating_point() else "complex" if value.is_complex() else "integer"


def _kind(value: Any) -> str:
    value = like(value)
    return _sort(value) + (str(list(value.shape)) if isinstance(value, Tensor) else "")
