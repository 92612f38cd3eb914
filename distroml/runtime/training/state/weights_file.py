"""Weights of a file that a new run begins with: safetensors, or a ``state_dict`` that ``torch.save`` wrote.

People keep them in several wrappings: inside of a larger dict, with the prefixes of what the model was wrapped in, cut into
shards with an index. All of these are taken. Nothing is unpickled but tensors and plain values.
"""

from __future__ import annotations

import pickle
import re
from argparse import Namespace
from collections.abc import Iterator, Mapping
from pathlib import Path, PosixPath
from typing import Any

import msgspec
import numpy as np
import safetensors.torch
import torch
from numpy._core.multiarray import scalar as np_scalar
from torch import Tensor, nn

from distroml.errors import InvalidSpec
from distroml.runtime.checkpoint.manifest import OPTIMIZER_PREFIX, STRATEGY_PREFIX, VALUES_PREFIX
from distroml.runtime.training.state.hollow import is_hollow
from distroml.runtime.training.torch_compat import COMPILED

FIELD = "init_from.file"
ENVELOPES = ("state_dict", "model_state_dict", "model", "module")
"""Where a larger dict keeps the ``state_dict``."""
PREFIXES = ("module.", "model.")
"""What names begin with where the model, or that of the file, is a part of something else."""
MAX_PREFIXES = 3
IN_FOLDER = ("model.safetensors.index.json", "model.safetensors")
"""What a folder of Hugging Face has its weights in."""
_SCALARS = (np.bool_, np.int32, np.int64, np.float32, np.float64)
HARMLESS: list[Any] = [
    Namespace,
    PosixPath,
    np.dtype,
    np_scalar,
    (np_scalar, "numpy.core.multiarray.scalar"),  # its name before numpy 2
    *(type(np.dtype(one)) for one in _SCALARS),
]
"""What scripts save beside their weights, such as options and the best metric."""
MAX_TOLD = 5
"""Differing tensors that an error names."""
MAX_CAUSE_CHARS = 300


def load_weights(model: nn.Module, file: str) -> int:
    """Load the weights of ``file`` into ``model``, except for its hollow parameters, and return the number of tensors.

    Raises:
        InvalidSpec: as ``weights_for``.
    """
    weights = weights_for(model, file)
    hollow = {name for name, one in model.state_dict().items() if is_hollow(one)}
    try:
        model.load_state_dict({n: weights[n] for n in weights if n not in hollow}, strict=False)
    except RuntimeError as error:
        what = f"does not fit this job's model: {_first_line(error)}"
        raise _refused(Path(file).expanduser(), what) from None
    return len(weights)


def weights_for(model: nn.Module, file: str) -> dict[str, Any]:
    """The weights of ``file``, by their names in the model's ``state_dict``.

    Raises:
        InvalidSpec: the file cannot be read, or has other tensors than the model; names it and them.
    """
    path = Path(file).expanduser()
    own = {name.replace(COMPILED, ""): (name, value) for name, value in model.state_dict().items()}
    weights = _renamed(_unwrapped(read_file(path), path), own)
    told = list(_differences(weights, {name: value for name, (_, value) in own.items()}))
    if told:
        more = f"; and {len(told) - MAX_TOLD} more" if len(told) > MAX_TOLD else ""
        raise _refused(path, f"does not fit this job's model: {'; '.join(told[:MAX_TOLD])}{more}")
    return {own[name][0]: weights[name] for name in weights}


def read_file(path: Path) -> Any:
    """What is in a file of weights, in a folder or in the shards that an index names.

    Raises:
        InvalidSpec: there is none, it is broken, or it holds more than tensors and plain values.
    """
    try:
        if path.is_dir():
            path = next((path / one for one in IN_FOLDER if (path / one).exists()), path)
        if not path.exists():
            raise _refused(
                path, "does not exist on this node; each node that may run a worker needs it"
            )
        if not path.is_file():
            raise _refused(path, f"is neither a file nor a folder with {' or '.join(IN_FOLDER)}")
        if path.suffix == ".json":
            index = msgspec.json.decode(path.read_bytes(), type=_Index)
            shards = sorted(set(index.weight_map.values()))
            return {
                name: one
                for shard in shards
                for name, one in read_file(path.parent / shard).items()
            }
        with path.open("rb") as file:
            head = file.read(9)
        if head[8:] == b"{":  # after the length of its header
            return safetensors.torch.load_file(path)
        with torch.serialization.safe_globals(HARMLESS):
            # Only a zip file can be mapped; the legacy format is not one.
            return torch.load(path, map_location="cpu", weights_only=True, mmap=head[:2] == b"PK")
    except InvalidSpec:
        raise
    except pickle.UnpicklingError as error:
        raise _refused(
            path,
            f"holds more than tensors and plain values, or is damaged: {_what_it_holds(error)}. Save the weights alone, by "
            "torch.save(model.state_dict(), path) or as safetensors",
        ) from None
    except Exception as error:  # a damaged file can make any library raise anything
        raise _refused(
            path, f"cannot be read; it may be damaged or cut short ({_first_line(error)})"
        ) from None


class _Index(msgspec.Struct):
    """Which shard has which tensor."""

    weight_map: dict[str, str]


def _what_it_holds(error: pickle.UnpicklingError) -> str:
    """The class that the file needs; torch's own text is about other ways to load it."""
    found = re.search(r"GLOBAL (\S+)", str(error))
    return f"it needs the class {found[1]}" if found else _first_line(error)


def _unwrapped(saved: Any, path: Path) -> dict[str, Any]:
    """The ``state_dict`` in what was saved."""
    while isinstance(saved, Mapping):
        inner = (saved[key] for key in ENVELOPES if isinstance(saved.get(key), Mapping))
        found = next(inner, None)
        if found is None:
            break
        saved = found
    if not isinstance(saved, Mapping) or not any(isinstance(one, Tensor) for one in saved.values()):
        raise _refused(
            path, f"has no state_dict: it holds a {type(saved).__name__} without tensors"
        )
    return {str(name).replace(COMPILED, ""): value for name, value in saved.items()}


def _renamed(weights: dict[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """``weights`` under the names that the model knows best, without what ``export --all`` adds."""
    for prefix in (OPTIMIZER_PREFIX, STRATEGY_PREFIX, VALUES_PREFIX):
        if not any(name.startswith(prefix) for name in own):
            weights = {name: one for name, one in weights.items() if not name.startswith(prefix)}
    return max(_namings(weights), key=lambda named: len(named.keys() & own.keys()))


def _namings(weights: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for _ in range(1 + MAX_PREFIXES):
        for prefix in ("", *PREFIXES):
            yield {prefix + name: value for name, value in weights.items()}
        weights = {_without_prefix(name): value for name, value in weights.items()}


def _without_prefix(name: str) -> str:
    prefix = next((one for one in PREFIXES if name.startswith(one)), "")
    return name.removeprefix(prefix)


def _differences(weights: Mapping[str, Any], own: Mapping[str, Any]) -> Iterator[str]:
    """What keeps the weights from being the model's, in words."""
    for name in sorted(weights.keys() - own.keys()):
        yield f"{name} is only in the file"
    present = {_place(own[name]) for name in weights.keys() & own.keys()}
    for name in sorted(own.keys() - weights.keys()):
        # A file may have only one of several tied tensors, and old files lack the batch counter.
        if _place(own[name]) not in present and not name.endswith("num_batches_tracked"):
            yield f"{name} is only in this job's model"
    for name in sorted(weights.keys() & own.keys()):
        theirs, mine = weights[name], own[name]
        if _kind(theirs) != _kind(mine):
            yield f"{name} is {_kind(theirs)} in the file and {_kind(mine)} here"


def _place(value: Any) -> object:
    """Equal for tensors that share their memory."""
    if isinstance(value, Tensor) and value.numel():
        return value.data_ptr(), tuple(value.shape)
    return id(value)


def _kind(value: Any) -> str:
    """Shape, and what sort of numbers: floats of any precision will do for each other."""
    if not isinstance(value, Tensor):
        return "no tensor"
    sort = "float" if value.is_floating_point() else "complex" if value.is_complex() else "integer"
    return f"{sort}{list(value.shape)}"


def _refused(path: Path, what: str) -> InvalidSpec:
    return InvalidSpec(f"{FIELD}: {path} {what}.", field=FIELD)


def _first_line(error: Exception) -> str:
    return (str(error).strip() or type(error).__name__).splitlines()[0][:MAX_CAUSE_CHARS]
