"""Encodes how a new process makes certain objects that cannot be copied, if the training has made them.

Apart from logs, their digests stay those of opaque objects, so a process that has one already keeps its own.
"""

from __future__ import annotations

import io
from typing import Any

from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from distroml.runtime.training.state.values.variables import members
from distroml.runtime.training.state.values.variables.encoding import Refer, encode, marshalled
from distroml.runtime.training.state.values.variables.kinds import info_of, name_of
from distroml.runtime.training.state.values.variables.policy import Apart
from distroml.runtime.training.state.values.variables.search import Found


def remake_of(value: Any, found: Found, apart: Apart, refer: Refer) -> bytes | None:
    """Return the encoding from which a new process makes ``value`` without its members, or None if it cannot."""
    if type(value) is DataLoader:
        return _loader(value, refer)
    if type(value) is DistributedDataParallel:
        return _copy_of_model(value, found, apart)
    return _idle_bar(value)


def reopening_of(value: Any) -> bytes | None:
    """Return the encoding of a log that is open for appending, as its path, or None for any other value."""
    if (
        type(value) is not io.TextIOWrapper
        or value.closed
        or getattr(value, "mode", "") not in ("a", "a+")
    ):
        return None
    options = value.mode, value.encoding, value.errors, value.line_buffering
    return marshalled(("log", value.name, *options)) if type(value.name) is str else None


def _loader(loader: DataLoader[Any], refer: Refer) -> bytes | None:
    """Encode the options of a loader, such as one that the first evaluation makes. Its dataset and samplers are variables."""
    attributes, variables = members.attributes_of(loader), members.members_of(loader)
    options = encode(
        {name: None if name in variables else value for name, value in attributes.items()}, refer
    )
    if options.obstacle or options.buffers or attributes.get("persistent_workers"):
        return None
    return marshalled(("object", ("class", *name_of(DataLoader)), options.data))


def _copy_of_model(wrapper: DistributedDataParallel, found: Found, apart: Apart) -> bytes | None:
    """Encode a deep copy of a DDP model, such as the best one so far, as one of the model that trains."""
    if any(parameter in apart for parameter in wrapper.parameters()):
        return None  # it trains, and a copy's reducer would be bound to other weights
    for path, model in found.owners.items():
        is_original = type(model) is DistributedDataParallel and all(
            part in apart for part in model.parameters()
        )
        if is_original and _outline(model) == _outline(wrapper):
            return marshalled(("copy", ("reference", path)))
    return None


def _outline(model: DistributedDataParallel) -> object:
    return type(model.module), [(name, part.shape) for name, part in model.named_parameters()]


def _idle_bar(value: object) -> bytes | None:
    """Encode a progress bar of tqdm's that feeds no loop as a disabled one."""
    info = info_of(type(value))
    if "tqdm.tqdm" not in info.ancestors or info.is_users:
        return None
    attributes = members.attributes_of(value)
    is_idle = attributes.get("disable") or attributes.get("iterable") is None
    return marshalled(("bar", ("class", *name_of(type(value))))) if is_idle else None
