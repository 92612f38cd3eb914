"""The parts of a model other than tensor values, and how they have changed since it was built.

Every worker builds the same model. So only differences are saved: a layer that was unfrozen or put into eval mode, a
parameter that was given another type, shape or memory format, a layer that counts its calls in a plain attribute. For most
jobs there are none.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.changes.saved import caches_of
from distroml.runtime.training.state.modules.meta_parameters import is_hollow
from distroml.runtime.training.state.modules.module_names import plain_names
from distroml.runtime.training.state.values.memory_layout import kept_strides, once, usual_strides
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable
from distroml.runtime.training.torch_compat import buffer_table

Names = Callable[[str], str]
"""Maps the name of a part to its name in the plain model."""
Attributes = dict[str, dict[str, Any]]
"""Attributes with plain values, by module and name."""
_PLAIN = (int, float, bool, str, type(None))
_WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}


class Form(NamedTuple):
    """A tensor's properties other than its values."""

    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]


@dataclass(frozen=True)
class AsBuilt:
    """The initial structure of a model, against which checkpoints record changes."""

    sha256: bytes
    """SHA-256 of the names, shapes and types of the tensors in its ``state_dict``, not of their values."""
    forms: dict[str, Form]
    trained: dict[str, bool]
    """``requires_grad`` of each parameter."""
    training: dict[str, bool]
    """Which modules are in training mode."""
    unlisted: dict[str, int]
    """Fingerprints of the tensors that its ``state_dict`` leaves out."""
    attributes: Attributes
    """Numbers, text and None that its modules have as public attributes."""

    @classmethod
    def of(cls, model: nn.Module) -> AsBuilt:
        """Describe ``model`` as it is now."""
        plain, entries = plain_names(model), model.state_dict()
        left_out = unlisted(model, entries, plain)
        return cls(
            sha256=_sha256(entries),
            forms=_forms(model, plain),
            trained=_trained(model, plain),
            training=_training(model, plain),
            unlisted={name: fingerprint(tensor) for name, tensor in left_out.items()},
            attributes=attributes_of(model, plain),
        )

    @classmethod
    def usual(cls, model: nn.Module, attributes: Attributes | None = None) -> AsBuilt:
        """Describe a model whose initial state is unknown, assuming it was fully trainable and in training mode.

        Args:
            attributes: those that it had then, if they are known; else they count as unchanged.
        """
        plain = plain_names(model)
        trained, training = _trained(model, plain), _training(model, plain)
        return cls(
            sha256=b"",
            forms=_forms(model, plain),
            trained=dict.fromkeys(trained, True),
            training=dict.fromkeys(training, True),
            unlisted={},
            attributes=attributes_of(model, plain) if attributes is None else attributes,
        )


def changes(model: nn.Module, built: AsBuilt, plain: Names) -> dict[str, Any]:
    """Return the changes that make a freshly built model match ``model``, for ``apply_forms`` and ``apply_flags``."""
    differences: dict[str, Any] = {
        "forms": {
            name: [form.dtype, list(form.shape), list(form.strides)]
            for name, form in _forms(model, plain).items()
            if form != built.forms.get(name)
        },
        "trained": _differing(_trained(model, plain), built.trained),
        "training": _differing(_training(model, plain), built.training),
        "attributes": _changed_attributes(attributes_of(model, plain), built.attributes),
    }
    return {what: changed for what, changed in differences.items() if changed}


def added(model: nn.Module, built: AsBuilt) -> list[str]:
    """Return the names of tensors added since ``build_model``, which a worker that joins later would miss."""
    return sorted(_forms(model, plain_names(model)).keys() - built.forms.keys())


def apply_forms(
    model: nn.Module, built: AsBuilt, changed: dict[str, Any], unlisted_names: Container[str]
) -> None:
    """Restore the dtypes, shapes and strides of the model's tensors. Their values must be loaded afterwards.

    Args:
        unlisted_names: the tensors outside of the ``state_dict`` for which there are values to load.
    """
    plain = plain_names(model)
    saved = {name: Form(form[0], *map(tuple, form[1:])) for name, form in changed.items()}
    owners = dict(model.named_modules())
    wanted = {**built.forms, **saved}
    for name, tensor in list(tensors_of(model)):
        form = wanted.get(plain(name))
        if form is None or form == _form(tensor):
            continue
        # Resizing a tensor for which the state has no values would leave it uninitialized.
        has_values = (
            plain(name) in saved
            or plain(name) not in built.unlisted
            or plain(name) in unlisted_names
        )
        if has_values:
            tensor.data = _empty(form, tensor.device)
    for path, owner in owners.items():
        for leaf, buffer in buffer_table(owner).items():
            form = saved.get(plain(f"{path}.{leaf}" if path else leaf))
            if buffer is None and form is not None:
                buffer_table(owner)[leaf] = _empty(form, _device(model))


def apply_flags(model: nn.Module, built: AsBuilt, changed: dict[str, Any]) -> None:
    """Restore the saved ``requires_grad`` flags, training modes and plain module attributes."""
    plain = plain_names(model)
    trained = {**built.trained, **changed.get("trained", {})}
    for name, parameter in model.named_parameters():
        wanted = trained.get(plain(name), parameter.requires_grad)
        if wanted != parameter.requires_grad:
            parameter.requires_grad_(wanted)
    training = {**built.training, **changed.get("training", {})}
    for name, module in model.named_modules():
        module.training = training.get(plain(name), module.training)
    saved = changed.get("attributes", {})
    for name, module in _unwrapped(model, plain).items():
        wanted = {**built.attributes.get(name, {}), **from_plain(saved.get(name, {}))}
        _set_attributes(module, wanted, _caches(model, module))


def attributes_of(model: nn.Module, plain: Names) -> Attributes:
    """Return each module's public attributes that are numbers, strings or None."""
    modules = _unwrapped(model, plain).items()
    found = {name: _attributes(module, _caches(model, module)) for name, module in modules}
    return {name: attributes for name, attributes in found.items() if attributes}


def tensors_of(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield the model's named parameters and buffers once each, skipping uninitialized lazy ones."""
    for name, tensor in (*model.named_parameters(), *model.named_buffers()):
        if not nn.parameter.is_lazy(tensor):
            yield name, tensor


def unlisted(model: nn.Module, entries: Mapping[str, Any], plain: Names) -> dict[str, Tensor]:
    """Return the model's tensors that its ``state_dict`` omits, such as non-persistent buffers."""
    listed = {id_of(entry) for entry in entries.values() if isinstance(entry, Tensor)}
    return {
        plain(name): tensor
        for name, tensor in tensors_of(model)
        if name not in entries and id_of(tensor) not in listed
    }


def id_of(tensor: Tensor) -> tuple[int, torch.Size]:
    """Return an identity key that a tensor shares with its detached views."""
    return (
        (id(tensor), torch.Size())
        if why_not_storable(tensor)
        else (tensor.data_ptr(), tensor.shape)
    )


def fingerprint(tensor: Tensor) -> int:
    """Return a cheap checksum of a tensor's values. A version counter would miss fused optimizers."""
    if why_not_storable(tensor) or not tensor.numel():
        return 0
    flat = once(tensor.detach()).resolve_conj().resolve_neg().contiguous().reshape(-1)
    words = flat.view(_WORDS.get(flat.element_size(), torch.int64))
    return hash((tensor.dtype, tensor.shape, int(words.sum()), int(words[::2].sum())))


def _sha256(entries: Mapping[str, Any]) -> bytes:
    digest = hashlib.sha256()
    for name, entry in entries.items():
        if isinstance(entry, Tensor) and not nn.parameter.is_lazy(entry):
            digest.update(f"{name} {tuple(entry.shape)} {entry.dtype}\n".encode())
        else:
            digest.update(f"{name}\n".encode())
    return digest.digest()


def _forms(model: nn.Module, plain: Names) -> dict[str, Form]:
    return {plain(name): _form(tensor) for name, tensor in tensors_of(model)}


def _trained(model: nn.Module, plain: Names) -> dict[str, bool]:
    return {plain(name): parameter.requires_grad for name, parameter in model.named_parameters()}


def _training(model: nn.Module, plain: Names) -> dict[str, bool]:
    return {plain(name): module.training for name, module in model.named_modules()}


def _form(tensor: Tensor) -> Form:
    strides = kept_strides(tensor) if tensor.layout == torch.strided else ()
    if is_hollow(tensor):
        strides = usual_strides(tensor.shape)
    return Form(str(tensor.dtype).removeprefix("torch."), tuple(tensor.shape), strides)


def _empty(form: Form, device: torch.device) -> Tensor:
    return torch.empty_strided(
        form.shape, form.strides, dtype=getattr(torch, form.dtype), device=device
    )


def _device(model: nn.Module) -> torch.device:
    return next((tensor.device for _, tensor in tensors_of(model)), torch.device("cpu"))


def _differing(now: dict[str, bool], built: dict[str, bool]) -> dict[str, bool]:
    return {name: flag for name, flag in now.items() if flag != built.get(name, True)}


def _unwrapped(model: nn.Module, plain: Names) -> dict[str, nn.Module]:
    """Return the modules by name. Where a wrapper and its content have the same name, the content."""
    return {plain(name): module for name, module in model.named_modules()}


def _caches(model: nn.Module, module: nn.Module) -> set[str]:
    places = places_of(model)
    return caches_of(places, module) if places and places.all else set()


def _attributes(module: nn.Module, caches: set[str]) -> dict[str, Any]:
    return {
        name: value
        for name, value in vars(module).items()
        if type(value) in _PLAIN and not name.startswith("_") and name not in {"training", *caches}
    }


def _changed_attributes(now: Attributes, built: Attributes) -> Attributes:
    """Return the attributes that are new or changed, encoded as JSON data."""
    changed = {}
    for module, attributes in now.items():
        before = built.get(module, {})
        differing = {
            name: to_plain(value, name, Aside())
            for name, value in attributes.items()
            if name not in before or not _same(value, before[name])
        }
        if differing:
            changed[module] = differing
    return changed


def _set_attributes(module: nn.Module, wanted: dict[str, Any], caches: set[str]) -> None:
    """Set attributes directly, bypassing ``__setattr__``. Those not ``wanted`` are deleted: the
    instance did not have them."""
    own, now = vars(module), _attributes(module, caches)
    for name in now.keys() - wanted.keys():
        del own[name]
    for name, value in wanted.items():
        # Else it is something else by now, such as a tensor.
        if name in now or name not in {*own, *caches}:
            own[name] = value


def _same(value: Any, other: Any) -> bool:
    """Compare strictly: NaN equals NaN, but 1 differs from True and 0.0 from -0.0."""
    return type(value) is type(other) and repr(value) == repr(other)
