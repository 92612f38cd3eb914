"""Matches a weights file to the part of a model that it fits, and translates its tensor names."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from distroml.runtime.checkpoint.format.manifest import (
    OPTIMIZER_PREFIX,
    STRATEGY_PREFIX,
    VALUES_PREFIX,
)
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.initialization.pretrained import hugging_face
from distroml.runtime.training.state.initialization.pretrained.encoded import WEIGHT, EncodedLayer
from distroml.runtime.training.state.initialization.pretrained.outline import Outline, prefixes_of
from distroml.runtime.training.state.initialization.pretrained.own_loader import has_memory
from distroml.runtime.training.state.initialization.pretrained.reading import state_dicts
from distroml.runtime.training.state.initialization.pretrained.refusal import refused
from distroml.runtime.training.torch_compat import CHECKPOINTED, COMPILED, MODULE_VERSIONS

PREFIXES = ("module.", "model.")
"""Name prefixes to try stripping, left by a larger module that contained the saved model."""
MAX_PREFIXES = 3


@dataclass
class Placed:
    """The tensors of a weights file, renamed for the model's ``load_state_dict``."""

    roots: list[str]
    """The ``state_dict`` prefixes of the modules that the file loads into."""
    key: str
    """The key path of the ``state_dict`` within the file, or '' if it was unambiguous."""
    values: OrderedDict[str, Any] = field(default_factory=OrderedDict)
    origins: dict[str, str] = field(default_factory=dict)
    """Each tensor's original name in the file."""
    ignored: set[str] = field(default_factory=set)
    """The tensors that a Hugging Face model declares as safe to ignore."""


def placed(outline: Outline, path: Path) -> Placed:
    """Read a weights file, and map it onto the part of the model where most tensors fit.

    Raises:
        InvalidSpec: it cannot be read, or fits in several ways equally well.
    """
    # from_pretrained converts some tensors without renaming them, but a plain state_dict is as the model has it.
    is_saved = (
        (path if path.is_dir() else path.parent) / "config.json"
    ).exists() and arithmetic_flags.loads_like_from_pretrained()
    best: list[Placed] = []
    most = (-1, -1)
    for placement in _placings(outline, state_dicts(path), is_saved=is_saved):
        score = _score(outline, placement)
        if 0 < score[0] == len(outline.own) and not placement.key:
            return placement
        if score > most:
            best, most = [placement], score
        elif (
            score == most and score[0] and all(_is_ambiguous(outline, placement, at) for at in best)
        ):
            best.append(placement)
    return _joined(outline, best, path)


def _placings(
    outline: Outline, saved: Mapping[str, Mapping[str, Any]], *, is_saved: bool
) -> Iterator[Placed]:
    for key, state in saved.items():
        for names in _namings(outline, state):
            for root in _roots(outline, names):
                placement = Placed([outline.prefixes[root]], key)
                known = {root + name: origin for name, origin in names.items()}
                _fill(placement, outline, known, state, is_saved=is_saved)
                _encode(placement, outline)
                yield placement


def _namings(outline: Outline, state: Mapping[str, Any]) -> Iterator[dict[str, str]]:
    """Yield maps to the file's names with ever more prefixes stripped, omitting what ``export --all`` adds."""
    exported = tuple(
        prefix
        for prefix in (OPTIMIZER_PREFIX, STRATEGY_PREFIX, VALUES_PREFIX)
        if not any(name.startswith(prefix) for name in outline.names)
    )
    names = {_unwrapped(str(name)): name for name in state if not str(name).startswith(exported)}
    yield names
    for _ in range(MAX_PREFIXES):
        firsts = {name.partition(".")[0] + "." for name in names}
        prefixes = firsts if len(firsts) == 1 else PREFIXES
        shorter = {
            next(
                (name[len(prefix) :] for prefix in prefixes if name.startswith(prefix)), name
            ): origin
            for name, origin in names.items()
        }
        if shorter.keys() == names.keys() or len(shorter) < len(names):
            return
        yield (names := shorter)


def _unwrapped(name: str) -> str:
    return name.replace(COMPILED, "").replace(CHECKPOINTED, "")


def _roots(outline: Outline, names: Mapping[str, str]) -> Iterator[str]:
    """Yield the name prefixes of the modules that a file with these tensor ``names`` might belong to."""
    yield from dict.fromkeys([*outline.transformers, ""])
    firsts = {name.partition(".")[0] for name in names}
    inside = tuple(outline.transformers)
    for root in outline.prefixes:
        leads_in = (
            f"{root}{first}." in outline.prefixes or root + first in outline.names
            for first in firsts
        )
        if root and not root.startswith(inside) and any(leads_in) and _is_part(outline, root):
            yield root


def _is_part(outline: Outline, root: str) -> bool:
    """Return whether a module may have a file of its own; any file might fit one layer or one block by chance."""
    own = outline.prefixes[root]
    if all(name.startswith(own) for name in outline.own):
        return True
    is_block = any(
        isinstance(outline.modules.get(at), nn.ModuleList) for at in prefixes_of(own)[:-1]
    )
    return not is_block and outline.has_children(own)


def _fill(
    into: Placed,
    outline: Outline,
    known: Mapping[str, str],
    state: Mapping[str, Any],
    *,
    is_saved: bool,
) -> None:
    """Add the file's converted tensors to ``into``. ``known`` maps whole-model names to the file's names."""
    scopes: dict[str | None, dict[str, Any]] = defaultdict(dict)
    for name, origin in known.items():
        scope = next((at for at in reversed(prefixes_of(name)) if at in outline.transformers), None)
        scopes[scope][name.removeprefix(scope or "")] = state[origin]
    for scope, saved in scopes.items():
        prefix = scope or ""
        entries: Any = ((name, name, value) for name, value in saved.items())
        unused: set[str] = set()
        if scope is not None and (
            is_saved or any(scope + saved_name not in outline.names for saved_name in saved)
        ):
            own = {
                tensor_name[len(scope) :]: True
                for tensor_name in outline.names
                if tensor_name.startswith(scope)
            }
            entries = hugging_face.converted(outline.transformers[scope], saved, own)
            unused = hugging_face.ignored(outline.transformers[scope], saved, are_missing=False)
        for name, source, value in entries:
            for own_name in outline.own_names(prefix + name):
                if own_name in into.values:
                    # The file has it under two names, and the loader will decide.
                    own_name = f"{own_name} (twice)"
                into.values[own_name], into.origins[own_name] = value, known[prefix + source]
                if source in unused:
                    into.ignored.add(own_name)
    if (
        versions := getattr(state, MODULE_VERSIONS, None)
    ) and arithmetic_flags.loads_like_from_pretrained():
        setattr(into.values, MODULE_VERSIONS, _versions(outline.model, into.origins, versions))


def _encode(placement: Placed, outline: Outline) -> None:
    """Replace the weight of each encoded layer by the tensors that the layer keeps."""
    by_origin = {origin: name for name, origin in placement.origins.items()}
    for prefix, layer in outline.modules.items():
        if isinstance(layer, EncodedLayer) and prefix + WEIGHT in placement.values:
            origin = placement.origins[prefix + WEIGHT]
            stored = {WEIGHT: placement.values.pop(prefix + WEIGHT)}
            for leaf in layer.stored_names:
                # By the file's names, since only the weight has been renamed.
                if name := by_origin.get(origin.removesuffix(WEIGHT) + leaf):
                    stored[leaf] = placement.values.pop(name)
            for leaf, value in layer.encode(stored).items():
                placement.values[prefix + leaf], placement.origins[prefix + leaf] = value, origin


def _versions(
    model: nn.Module, origins: Mapping[str, str], saved: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the versions of the file's modules, by the paths of the model's."""
    versions = {_prefix(path): version for path, version in saved.items()}
    by_prefix: dict[str, Any] = {}
    for name, origin in origins.items():
        own_prefixes, saved_prefixes = (
            prefixes_of(_unwrapped(str(tensor_name)))[::-1] for tensor_name in (name, origin)
        )
        by_prefix |= {
            at: versions[saved_prefix]
            for at, saved_prefix in zip(own_prefixes, saved_prefixes, strict=False)
            if saved_prefix in versions
        }
    paths = (path for path, _ in model.named_modules(remove_duplicate=False))
    return {path: by_prefix[_prefix(path)] for path in paths if _prefix(path) in by_prefix}


def _prefix(path: str) -> str:
    return _unwrapped(f"{path}.".lstrip("."))


def _score(outline: Outline, placement: Placed) -> tuple[int, int]:
    """Score a placement by its matching tensors or, if none match, by the names that lead into submodules."""
    fitting = sum(
        _shape(value) == _shape(outline.own[name])
        for name, value in placement.values.items()
        if name in outline.own
    )
    if fitting or placement.roots[0]:
        return fitting, 0
    return 0, sum(name in outline.own or outline.holder(name) != "" for name in placement.values)


def _shape(value: Any) -> object:
    return getattr(hugging_face.like(value), "shape", None)


def _is_ambiguous(outline: Outline, placement: Placed, earlier: Placed) -> bool:
    """Return whether a placement is a distinct, equally plausible alternative to ``earlier``."""
    if placement.key != earlier.key:
        return bool(earlier.key)
    targets, earlier_targets = (
        {id(outline.own[name]) for name in at.values if name in outline.own}
        for at in (placement, earlier)
    )
    return targets.isdisjoint(earlier_targets) and bool(earlier.roots[0] and placement.roots[0])


def _joined(outline: Outline, best: list[Placed], path: Path) -> Placed:
    """Combine equally good placements if their modules are identical or uninitialized, and raise otherwise."""
    first, *others = best
    if any(placement.key != first.key for placement in others):
        keys = " and ".join(dict.fromkeys(placement.key for placement in best))
        raise refused(
            path, f"has several state_dicts that fit, {keys}. Save the one to begin with alone"
        )
    by_origin = {
        first.origins[name]: tensor for name, tensor in outline.own.items() if name in first.values
    }
    for other in others:
        pairs = (
            (outline.own[name], by_origin.get(origin))
            for name, origin in other.origins.items()
            if name in outline.own
        )
        if not all(_is_copy(*pair) for pair in pairs):
            parts = " and ".join(f"'{placement.roots[0][:-1]}'" for placement in best[:2])
            raise refused(
                path,
                f"fits both {parts} of this job's model. Give a state_dict with the names of the whole model, or "
                "load the parts in build_model",
            )
    for other in others:
        first.roots += other.roots
        first.values |= other.values
        first.origins |= other.origins
        first.ignored |= other.ignored
    return first


def _is_copy(tensor: Any, other: Any) -> bool:
    if not isinstance(tensor, Tensor) or not isinstance(other, Tensor):
        return type(tensor) is type(other)
    if has_memory(tensor) and has_memory(other):
        return torch.equal(tensor, other.to(tensor))
    return not has_memory(tensor) and not has_memory(other)
