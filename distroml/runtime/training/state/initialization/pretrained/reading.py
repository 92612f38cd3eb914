"""Reads state dicts from a weights file, a directory or an index of shards.

Tensors are mapped, so only what is copied is read. Nothing is unpickled but tensors and plain values.
"""

from __future__ import annotations

import pickle
import re
from argparse import Namespace
from collections.abc import Iterator, Mapping
from pathlib import Path, PosixPath
from typing import Any, TypeVar

import msgspec
import numpy as np
import safetensors.torch
import torch
from numpy._core.multiarray import scalar as np_scalar
from torch import Tensor

from distroml.common.decoders import decode_json
from distroml.errors import InvalidSpec
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.initialization.pretrained.refusal import first_line, refused

ENVELOPES = ("state_dict", "model_state_dict", "model", "module")
"""The keys under which training checkpoints usually nest the ``state_dict``."""
MAX_DEPTH = 3
"""The maximum nesting depth at which a ``state_dict`` is searched for under other keys."""
INDEX = ".index.json"
IN_FOLDER = tuple(
    name + ending for name in ("model.safetensors", "pytorch_model.bin") for ending in ("", INDEX)
)
"""The weight file names in a Hugging Face directory, in the order that ``from_pretrained`` tries them."""
LFS_POINTER = b"version https://git-lfs"
_SCALARS = (np.bool_, np.int32, np.int64, np.float32, np.float64)
SAFE_GLOBALS: list[Any] = [
    Namespace,
    PosixPath,
    np.dtype,
    np_scalar,
    (np_scalar, "numpy.core.multiarray.scalar"),  # its name before numpy 2
    *(type(np.dtype(scalar)) for scalar in _SCALARS),
]
"""Types that are safe to unpickle and that scripts save with their weights, such as options and metrics."""

T = TypeVar("T")


class _Index(msgspec.Struct):
    """The JSON index of a sharded weights file, which maps tensor names to shard files."""

    weight_map: dict[str, str]


def snapshot_of(path: Path) -> Path:
    """Return the main branch's directory if ``path`` is a model in the Hugging Face hub cache, else ``path``."""
    try:
        return path / "snapshots" / (path / "refs" / "main").read_text().strip()
    except (OSError, ValueError):
        return path


def weights_in(folder: Path) -> Path | None:
    """Return the weights file or shard index in ``folder``, or None if there is none or the choice is ambiguous."""
    names = (
        IN_FOLDER if arithmetic_flags.loads_like_from_pretrained() else (IN_FOLDER[1], *IN_FOLDER)
    )
    for name in names:
        if (folder / name).exists() or (folder / name).is_symlink():
            return folder / name
    # Such as model.fp16.safetensors, or the weights of diffusers.
    for pattern in (f"*.safetensors{INDEX}", "*.safetensors"):
        found = [
            file for file in folder.glob(pattern) if not file.name.startswith(("adapter_", "."))
        ]
        if found:
            return found[0] if len(found) == 1 else None
    return None


def state_dicts(path: Path) -> dict[str, Mapping[str, Any]]:
    """Return the candidate state dicts at ``path`` by key path, which is '' for the standard location.

    Raises:
        InvalidSpec: there is none, it is broken, or it holds more than tensors and plain values.
    """
    saved = _read(path)
    while isinstance(saved, Mapping):
        inner = (saved[key] for key in ENVELOPES if isinstance(saved.get(key), Mapping))
        if (found := next(inner, None)) is None:
            break
        saved = found
    nested = dict(_with_tensors(saved, ()))
    if not nested:
        raise refused(path, f"has no state_dict: it holds a {type(saved).__name__} without tensors")
    return nested


def read_json(path: Path, kind: type[T]) -> T:
    """Parse a JSON file as the type ``kind``, accepting a byte order mark.

    Raises:
        InvalidSpec: it cannot be read, or is no ``kind``.
    """
    try:
        data = path.read_bytes()
        _refuse_pointer(path, data)
        encoding = "utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig"
        return decode_json(data.decode(encoding), type=kind)
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise _damaged(path, error) from None


def _read(path: Path) -> Any:
    try:
        if path.is_dir():
            path = weights_in(path) or path
        if path.suffix == ".json" and path.is_file():
            return _read_shards(path)
        return _read_one(path)
    except OSError as error:
        raise _damaged(path, error) from None


def _read_shards(index: Path) -> dict[str, Any]:
    places = read_json(index, _Index).weight_map
    shards = {shard: _read_one(index.parent / shard) for shard in sorted(set(places.values()))}
    for shard, tensors in shards.items():
        if not isinstance(tensors, Mapping):
            raise refused(index.parent / shard, "is not a shard: it has no state_dict")
    weights = {name: tensor for tensors in shards.values() for name, tensor in tensors.items()}
    if not arithmetic_flags.loads_like_from_pretrained():
        return weights
    for name, shard in places.items():
        if name not in weights:
            raise refused(
                index.parent / shard, f"is missing {name}, which {index.name} lists for it"
            )
        weights[name] = shards[shard].get(name, weights[name])
    return weights


def _read_one(path: Path) -> Any:
    if path.is_symlink() and not path.exists():
        raise refused(
            path,
            f"is a link to {path.readlink()}, which does not exist on this node. Copy a snapshot with 'cp -rL'",
        )
    if not path.exists():
        raise refused(path, "does not exist on this node; each node that may run a worker needs it")
    if not path.is_file():
        raise refused(path, f"is neither a file nor a folder with {' or '.join(IN_FOLDER[::2])}")
    try:
        with path.open("rb") as file:
            head = file.read(len(LFS_POINTER))
        _refuse_pointer(path, head)
        if head[8:9] == b"{":  # after the length of its header
            return safetensors.torch.load_file(path)
        with torch.serialization.safe_globals(SAFE_GLOBALS):
            # Only a zip file can be mapped; the legacy format is not one.
            return torch.load(path, map_location="cpu", weights_only=True, mmap=head[:2] == b"PK")
    except InvalidSpec:
        raise
    except pickle.UnpicklingError as error:
        # torch's own text is about other ways to load it.
        found = re.search(r"GLOBAL (\S+)", str(error))
        if found is None:
            raise refused(
                path, "is damaged, or is neither a safetensors nor a torch.save file"
            ) from None
        raise refused(
            path,
            f"holds more than tensors and plain values: it needs the class {found[1]}. Save the weights alone, by "
            "torch.save(model.state_dict(), path) or as safetensors",
        ) from None
    except Exception as error:  # a damaged file can make any library raise anything
        raise _damaged(path, error) from None


def _refuse_pointer(path: Path, head: bytes) -> None:
    if head.startswith(LFS_POINTER):
        raise refused(path, "is only a Git LFS pointer. Run 'git lfs pull' in its repository")


def _damaged(path: Path, error: Exception) -> InvalidSpec:
    doubt = "" if isinstance(error, PermissionError) else "; it may be damaged or truncated"
    return refused(path, f"cannot be read{doubt} ({first_line(error)})")


def _with_tensors(saved: Any, keys: tuple[str, ...]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    if not isinstance(saved, Mapping) or "param_groups" in saved or len(keys) > MAX_DEPTH:
        return
    if any(isinstance(value, Tensor) for value in saved.values()):
        yield "".join(f"[{key!r}]" for key in keys), saved
    for key, value in saved.items():
        yield from _with_tensors(value, (*keys, key))
