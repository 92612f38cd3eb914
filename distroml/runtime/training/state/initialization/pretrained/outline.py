"""Indexes a model's tensors and modules under every name that a weights file may use.

The file may have been saved before the model was wrapped for data parallelism, PEFT or a hand-written LoRA. A module's
*prefix* is its path followed by a dot, or '' for the root.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from distroml.runtime.training.state.initialization.pretrained import hugging_face, lora
from distroml.runtime.training.state.initialization.pretrained.encoded import WEIGHT, EncodedLayer
from distroml.runtime.training.state.initialization.pretrained.libraries import is_instance
from distroml.runtime.training.torch_compat import CHECKPOINTED, COMPILED, module_table


def prefixes_of(name: str) -> list[str]:
    """Return the name prefixes of the modules that contain a tensor, outermost first."""
    return ["", *(name[: at + 1] for at, letter in enumerate(name) if letter == ".")]


def place_of(value: Any) -> object:
    """Return an identity key that is equal for tied tensors."""
    if isinstance(value, Tensor) and not value.is_meta and value.numel() and not value.is_sparse:
        return value.data_ptr(), tuple(value.shape)
    return id(value)


class Outline:
    """An index of a model's tensors and modules under every name that a weights file may use.

    *Own* names are those in the model's ``state_dict``. *Known* names are those that a file may have.
    """

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        entries = model.state_dict(keep_vars=True).items()
        self.own = {name: value for name, value in entries if not nn.parameter.is_lazy(value)}
        """The ``state_dict``, without the uninitialized tensors of lazy modules, which their loader creates."""
        self.modules: dict[str, nn.Module] = {}
        """The modules by their prefix in the ``state_dict``."""
        self.prefixes: dict[str, str] = {}
        """A mapping from the module prefixes that a file may use to those in the ``state_dict``."""
        self.names: dict[str, list[str]] = {}
        """A mapping from a file's tensor names to ``state_dict`` names. PEFT keeps two copies of a trained layer."""
        self.transformers: dict[str, Any] = {}
        """The outermost models of Hugging Face, by their known prefixes."""
        self.added: dict[str, str] = {}
        """The matrices of a LoRA written by hand, each with the weight that it is added to."""
        self._known: dict[str, tuple[str, str]] = {}
        self._walk(model, "", "", "", is_inside=False)
        self._name_tensors()

    def holder(self, name: str) -> str:
        """Return the prefix of the innermost module that contains the ``state_dict`` entry ``name``."""
        return next(prefix for prefix in reversed(prefixes_of(name)) if prefix in self.modules)

    def has_children(self, prefix: str) -> bool:
        """Return whether the module at ``prefix`` has submodules."""
        return any(True for _ in self.modules[prefix].children())

    def own_names(self, known: str) -> list[str]:
        """Translate a file's tensor name into names for ``load_state_dict``, which may accept unlisted ones."""
        if known in self.names:
            return self.names[known]
        prefix = next(prefix for prefix in reversed(prefixes_of(known)) if prefix in self.prefixes)
        return [self.prefixes[prefix] + known[len(prefix) :]]

    def _walk(self, module: nn.Module, own: str, built: str, bare: str, *, is_inside: bool) -> None:
        """Index a module tree. ``built`` is its prefix without ``torch.compile``, and ``bare`` without any wrapper."""
        self.modules[own], self._known[own] = module, (built, bare)
        self.prefixes |= {built: own, bare: own}
        if not is_inside and is_instance(module, hugging_face.MODEL):
            self.transformers |= {built: module, bare: module}
            is_inside = True
        wrapped = set(_wrapped(module))
        for leaf, child in module_table(module).items():
            if child is None:
                continue
            step = f"{leaf}."
            in_own = "" if step == CHECKPOINTED else step
            in_built = "" if step == COMPILED else in_own
            if is_instance(module, lora.SAVED_COPY) and leaf == "modules_to_save":
                self.modules[own + step], self._known[own + step] = child, (built + step,) * 2
                for adapter, copy in child.items():
                    path = f"{step}{adapter}."
                    self._walk(copy, own + path, built + path, bare, is_inside=is_inside)
                continue
            in_bare = "" if leaf in wrapped else in_built
            self._walk(child, own + in_own, built + in_built, bare + in_bare, is_inside=is_inside)

    def _name_tensors(self) -> None:
        bare_names: dict[str, list[str]] = defaultdict(list)
        below: dict[str, dict[str, Any]] = defaultdict(dict)
        for name, value in self.own.items():
            holder = self.holder(name)
            built, bare = self._known[holder]
            self.names[built + name[len(holder) :]] = [name]
            bare_names[bare + name[len(holder) :]].append(name)
            for prefix in prefixes_of(name):
                below[prefix][name[len(prefix) :]] = value
        self.names |= {name: own for name, own in bare_names.items() if len(own) > 1}
        self.names = bare_names | self.names
        for prefix, module in self.modules.items():
            if isinstance(module, EncodedLayer):
                self.names |= {known + WEIGHT: [prefix + WEIGHT] for known in self._known[prefix]}
            layer = None if is_instance(module, lora.LAYER) else lora.by_hand(below[prefix])
            if layer is None:
                continue
            for leaf, inner in layer.base.items():
                for known in self._known[prefix]:
                    self.names.setdefault(known + leaf, [prefix + inner])
            self.added |= {
                prefix + tensor_name: prefix + layer.base["weight"] for tensor_name in layer.added
            }


def _wrapped(module: nn.Module) -> Iterator[str]:
    """Yield the names of the children that ``module`` wraps, if it is a known wrapper."""
    if isinstance(module, (DataParallel, DistributedDataParallel)):
        yield "module"
    yield from (leaf for kind, leaf in lora.WRAPPED.items() if is_instance(module, kind))
