"""Which part of a model a file is for, and what its tensors are called there."""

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
"""What names begin with where the file's model was a part of something else, which may have had other parts."""
MAX_PREFIXES = 3


@dataclass
class Placed:
    """A file's tensors under the model's own names, or names that its loader may take."""

    roots: list[str]
    """The own prefixes of the modules that the file is for."""
    key: str
    """Where in the file they are, if that was to be chosen."""
    values: OrderedDict[str, Any] = field(default_factory=OrderedDict)
    origins: dict[str, str] = field(default_factory=dict)
    """The names that they have in the file."""
    ignored: set[str] = field(default_factory=set)
    """Those that a model of Hugging Face declares it has no use for."""


def placed(outline: Outline, path: Path) -> Placed:
    """Read a file, and put its tensors where most of them fit.

    Raises:
        InvalidSpec: it cannot be read, or fits in several ways equally well.
    """
    # from_pretrained converts some tensors without renaming them, but a plain state_dict is as the model has it.
    is_saved = (
        (path if path.is_dir() else path.parent) / "config.json"
    ).exists() and arithmetic_flags.loads_like_from_pretrained()
    best: list[Placed] = []
    most = (-1, -1)
    for one in _placings(outline, state_dicts(path), is_saved=is_saved):
        score = _score(outline, one)
        if 0 < score[0] == len(outline.own) and not one.key:
            return one
        if score > most:
            best, most = [one], score
        elif score == most and score[0] and all(_is_ambiguous(outline, one, at) for at in best):
            best.append(one)
    return _joined(outline, best, path)


def _placings(
    outline: Outline, saved: Mapping[str, Mapping[str, Any]], *, is_saved: bool
) -> Iterator[Placed]:
    for key, state in saved.items():
        for names in _namings(outline, state):
            for root in _roots(outline, names):
                one = Placed([outline.prefixes[root]], key)
                known = {root + name: origin for name, origin in names.items()}
                _fill(one, outline, known, state, is_saved=is_saved)
                _encode(one, outline)
                yield one


def _namings(outline: Outline, state: Mapping[str, Any]) -> Iterator[dict[str, str]]:
    """From shorter and shorter names to those in the file, without what ``export --all`` adds."""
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
            next((name[len(one) :] for one in prefixes if name.startswith(one)), name): origin
            for name, origin in names.items()
        }
        if shorter.keys() == names.keys() or len(shorter) < len(names):
            return
        yield (names := shorter)


def _unwrapped(name: str) -> str:
    return name.replace(COMPILED, "").replace(CHECKPOINTED, "")


def _roots(outline: Outline, names: Mapping[str, str]) -> Iterator[str]:
    """The known prefixes of the modules that the file may be for."""
    yield from dict.fromkeys([*outline.transformers, ""])
    firsts = {name.partition(".")[0] for name in names}
    inside = tuple(outline.transformers)
    for root in outline.prefixes:
        leads_in = (
            f"{root}{one}." in outline.prefixes or root + one in outline.names for one in firsts
        )
        if root and not root.startswith(inside) and any(leads_in) and _is_part(outline, root):
            yield root


def _is_part(outline: Outline, root: str) -> bool:
    """Whether a module may have a file of its own; any file might fit one layer or one block by chance."""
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
    """``known`` leads from names in the whole model to those in the file."""
    scopes: dict[str | None, dict[str, Any]] = defaultdict(dict)
    for name, origin in known.items():
        scope = next((at for at in reversed(prefixes_of(name)) if at in outline.transformers), None)
        scopes[scope][name.removeprefix(scope or "")] = state[origin]
    for scope, saved in scopes.items():
        prefix = scope or ""
        found: Any = ((name, name, value) for name, value in saved.items())
        unused: set[str] = set()
        if scope is not None and (
            is_saved or any(scope + one not in outline.names for one in saved)
        ):
            own = {one[len(scope) :]: True for one in outline.names if one.startswith(scope)}
            found = hugging_face.converted(outline.transformers[scope], saved, own)
            unused = hugging_face.ignored(outline.transformers[scope], saved, are_missing=False)
        for name, source, value in found:
            for one in outline.own_names(prefix + name):
                if one in into.values:
                    # The file has it under two names, and the loader will decide.
                    one = f"{one} (twice)"
                into.values[one], into.origins[one] = value, known[prefix + source]
                if source in unused:
                    into.ignored.add(one)
    if (
        versions := getattr(state, MODULE_VERSIONS, None)
    ) and arithmetic_flags.loads_like_from_pretrained():
        setattr(into.values, MODULE_VERSIONS, _versions(outline.model, into.origins, versions))


def _encode(given: Placed, outline: Outline) -> None:
    """Replace the weight of each encoded layer by the tensors that the layer keeps."""
    by_origin = {origin: name for name, origin in given.origins.items()}
    for prefix, layer in outline.modules.items():
        if isinstance(layer, EncodedLayer) and prefix + WEIGHT in given.values:
            origin = given.origins[prefix + WEIGHT]
            stored = {WEIGHT: given.values.pop(prefix + WEIGHT)}
            for leaf in layer.stored_names:
                # By the file's names, since only the weight has been renamed.
                if name := by_origin.get(origin.removesuffix(WEIGHT) + leaf):
                    stored[leaf] = given.values.pop(name)
            for leaf, value in layer.encode(stored).items():
                given.values[prefix + leaf], given.origins[prefix + leaf] = value, origin


def _versions(
    model: nn.Module, origins: Mapping[str, str], saved: Mapping[str, Any]
) -> dict[str, Any]:
    """The versions of the file's modules, by the paths of the model's."""
    versions = {_prefix(path): one for path, one in saved.items()}
    found: dict[str, Any] = {}
    for name, origin in origins.items():
        mine, theirs = (prefixes_of(_unwrapped(str(one)))[::-1] for one in (name, origin))
        found |= {
            at: versions[one] for at, one in zip(mine, theirs, strict=False) if one in versions
        }
    paths = (path for path, _ in model.named_modules(remove_duplicate=False))
    return {path: found[_prefix(path)] for path in paths if _prefix(path) in found}


def _prefix(path: str) -> str:
    return _unwrapped(f"{path}.".lstrip("."))


def _score(outline: Outline, one: Placed) -> tuple[int, int]:
    """How many tensors fit. If none does, the model's loader may still know those that lead into its modules."""
    fitting = sum(
        _shape(value) == _shape(outline.own[name])
        for name, value in one.values.items()
        if name in outline.own
    )
    if fitting or one.roots[0]:
        return fitting, 0
    return 0, sum(name in outline.own or outline.holder(name) != "" for name in one.values)


def _shape(value: Any) -> object:
    return getattr(hugging_face.like(value), "shape", None)


def _is_ambiguous(outline: Outline, one: Placed, earlier: Placed) -> bool:
    """Whether it is another reading of the file that is as likely as an earlier one."""
    if one.key != earlier.key:
        return bool(earlier.key)
    mine, theirs = (
        {id(outline.own[name]) for name in at.values if name in outline.own}
        for at in (one, earlier)
    )
    return mine.isdisjoint(theirs) and bool(earlier.roots[0] and one.roots[0])


def _joined(outline: Outline, best: list[Placed], path: Path) -> Placed:
    """The file for all modules that it fits, if they are copies of each other or have no values to lose."""
    first, *others = best
    if any(one.key != first.key for one in others):
        keys = " and ".join(dict.fromkeys(one.key for one in best))
        raise refused(
            path, f"has several state_dicts that fit, {keys}. Save the one to begin with alone"
        )
    by_origin = {
        first.origins[name]: one for name, one in outline.own.items() if name in first.values
    }
    for other in others:
        pairs = (
            (outline.own[name], by_origin.get(origin))
            for name, origin in other.origins.items()
            if name in outline.own
        )
        if not all(_is_copy(*pair) for pair in pairs):
            parts = " and ".join(f"'{one.roots[0][:-1]}'" for one in best[:2])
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


def _is_copy(one: Any, other: Any) -> bool:
    if not isinstance(one, Tensor) or not isinstance(other, Tensor):
        return type(one) is type(other)
    if has_memory(one) and has_memory(other):
        return torch.equal(one, other.to(one))
    return not has_memory(one) and not has_memory(other)
