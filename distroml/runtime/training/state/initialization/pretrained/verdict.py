"""Decides whether a file that differs from a model holds its base weights or belongs to another model.

The file must contain every tensor of the model's backbone. Additions to the backbone may be missing or extra: a head, a
LoRA adapter, or the rest of a user module that contains the backbone.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from distroml.runtime.training.state.initialization.pretrained import hugging_face, lora
from distroml.runtime.training.state.initialization.pretrained.outline import Outline, prefixes_of
from distroml.runtime.training.torch_compat import non_persistent_buffers

_HEAD = re.compile(r"(^|[._])(heads?|classifier|pooler|score)\.")
_NUMBER = re.compile(r"(?<![^.])\d+(?![^.])")
"""Matches a numeric name component, such as the index in a ``ModuleList``."""


@dataclass(frozen=True)
class Differences:
    """The differences between a weights file and a model, by ``state_dict`` name."""

    loaded: Collection[str]
    """The tensors loaded from the file, excluding those that are only tied to a loaded one."""
    missing: Collection[str]
    mismatched: Mapping[str, Any]
    """The file's value for each tensor whose shape or type does not match."""
    unexpected: Mapping[str, Any]


class Verdict:
    """Classifies the differences between a weights file and a model as acceptable, like a new head, or as errors.

    Args:
        roots: the prefixes of the modules that the file loads into.
        found: the differences to classify.
    """

    def __init__(self, outline: Outline, roots: list[str], found: Differences) -> None:
        self._outline, self._roots, self._found = outline, tuple(roots), found
        self._layers = {outline.holder(name) for name in found.loaded}
        self._reached = {prefix for name in found.loaded for prefix in prefixes_of(name)}
        self._patterns = {_pattern(name, outline.own[name]) for name in found.loaded}
        names = list(outline.own)
        last = max((at for at, name in enumerate(names) if name in found.loaded), default=0)
        self._trailing = set(names[last + 1 :])
        self._transformers = {
            outline.prefixes[at]: model for at, model in outline.transformers.items()
        }
        self._by_peft = tuple(lora.added_by_peft(outline.modules))
        self._heads = [
            name for name in (*found.missing, *found.mismatched) if not self._is_added(name)
        ]

    def wrong(self) -> list[str]:
        """Return the names of the tensors that show that the file belongs to a different model."""
        differences = self._found
        if not differences.loaded or self._is_small_part():
            return [*differences.unexpected, *self._heads, *differences.missing]
        heads = {name for name in self._heads if self._may_be_new(name)}
        parts = {self._part(name) for name in heads}
        return [
            *(name for name in differences.unexpected if not self._may_be_dropped(name, parts)),
            *(name for name in self._heads if name not in heads),
        ]

    def _is_added(self, name: str) -> bool:
        """Return whether a tensor belongs to a LoRA adapter that the file does not contain."""
        outline, differences = self._outline, self._found
        if name in differences.mismatched:
            return False
        if name.startswith(self._by_peft):
            return True
        return outline.added.get(name) in differences.loaded or lora.has_lora_name(
            name, outline.own[name]
        )

    def _is_small_part(self) -> bool:
        """Return whether so few tensors match that it may be chance. Hugging Face models are exempt."""
        own, differences = self._outline.own, self._found
        if any(name.startswith(tuple(self._transformers)) for name in differences.loaded):
            return False
        count, size = len(differences.loaded), _size(own[name] for name in differences.loaded)
        others = ([own[name] for name in self._heads], differences.unexpected.values())
        return any(len(rest) > count and _size(rest) > size for rest in others)

    def _may_be_new(self, name: str) -> bool:
        outline, value = self._outline, self._outline.own[name]
        if name in self._found.mismatched and not _size([self._found.mismatched[name]]):
            return False  # it was saved while its elements were spread over ranks
        if not name.startswith(self._roots):
            return True
        part, inner = self._part(name), self._relative(name)
        if (scope := self._scope(name)) is not None:
            model, is_numbered = self._transformers[scope], _NUMBER.search(name[len(scope) :])
            if name in self._found.missing:
                # Such as the token that stands for what is masked.
                is_vector = isinstance(value, Tensor) and value.numel() == max(
                    value.shape, default=1
                )
                if (
                    is_vector
                    and not is_numbered
                    and self._outline.has_children(outline.holder(name))
                ):
                    return True
                if hugging_face.ignored(model, [name[len(scope) :]], are_missing=True):
                    return True
            around = [outline.modules.get(prefix) for prefix in prefixes_of(name)]
            if not any(module is model.base_model for module in around):
                return True
        if part is None or self._repeats(part):
            return False
        below = {key: tensor for key, tensor in outline.own.items() if key.startswith(part)}
        if not any(_dim(value) > 1 for value in below.values()):
            return False
        container = prefixes_of(part)[-2]
        if _NUMBER.search(self._relative(container)) and not self._is_last_of(container):
            return False
        if _HEAD.search(inner):
            return True
        lists = (at for at, module in outline.modules.items() if isinstance(module, nn.ModuleList))
        if name not in self._trailing or any(
            at == container or at.startswith(part) for at in lists
        ):
            return False
        if name in self._found.missing:
            return True
        # Only the number of its outputs may differ, and no layer after it may be new.
        saved = self._found.mismatched[name]
        is_last = not self._trailing.intersection(self._heads, self._found.missing)
        return is_last and _dim(saved) == _dim(value) > 0 and saved.shape[1:] == value.shape[1:]

    def _may_be_dropped(self, name: str, new_parts: Collection[str | None]) -> bool:
        value, holder = self._found.unexpected[name], self._outline.holder(name)
        module, leaf = self._outline.modules[holder], name[len(holder) :]
        if not isinstance(value, Tensor) or leaf in non_persistent_buffers(module):
            return True
        if holder in self._layers and not self._outline.has_children(holder):
            return leaf == "num_batches_tracked"
        part = self._part(name)
        if part is not None and part in new_parts:
            return True
        if part is None and (not value.dim() or not value.is_floating_point()):
            return True  # a mask or another constant, which the module no longer saves
        scope = self._scope(name)
        if _NUMBER.search(self._relative(part or name).removeprefix(scope or "")):
            return False
        return part is not None or scope is not None

    def _part(self, name: str) -> str | None:
        """Return the prefix of the largest module around a tensor that gets nothing from the file."""
        return next((prefix for prefix in prefixes_of(name) if prefix not in self._reached), None)

    def _repeats(self, part: str) -> bool:
        """Return whether a module is an extra repetition of a block that the file contains."""
        own = self._outline.own
        return all(_pattern(n, own[n]) in self._patterns for n in own if n.startswith(part))

    def _is_last_of(self, container: str) -> bool:
        """Return whether ``container`` and the parents of all numbered modules on its path are ``Sequential``."""
        modules = self._outline.modules
        numbered = [
            at for at in prefixes_of(container) if _NUMBER.fullmatch(at[:-1].rpartition(".")[2])
        ]
        around = (container, *(prefixes_of(at)[-2] for at in numbered))
        return all(isinstance(modules.get(at), nn.Sequential) for at in around)

    def _relative(self, name: str) -> str:
        return next((name[len(root) :] for root in self._roots if name.startswith(root)), name)

    def _scope(self, name: str) -> str | None:
        return next((prefix for prefix in self._transformers if name.startswith(prefix)), None)


def _pattern(name: str, value: Any) -> tuple[str, object]:
    return _NUMBER.sub("*", name), getattr(value, "shape", None)


def _dim(value: Any) -> int:
    return value.dim() if isinstance(value, Tensor) else 0


def _size(values: Iterable[Any]) -> int:
    return sum(value.numel() for value in values if isinstance(value, Tensor))
