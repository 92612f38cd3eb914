"""Runs a model's ``load_state_dict`` and records what it copies into each tensor.

Load hooks and modules that convert older formats therefore work even for parameters that have no memory.
"""

from __future__ import annotations

import re
import warnings
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from distroml.runtime.control.worker_side import start_progress
from distroml.runtime.training.state.initialization.pretrained.refusal import (
    MAX_CAUSE_CHARS,
    first_line,
)
from distroml.runtime.training.state.modules.meta_parameters import is_hollow
from distroml.runtime.training.torch_compat import CHECKPOINTED

_IN_PLACE = re.compile(r"[a-z]\w*[a-z]_|__(setitem|iadd|isub|imul|itruediv)__")
_MISMATCH = re.compile(r"size mismatch for (\S+): .*?Size\(\[([\d, ]*)\]\)")


@dataclass
class Loaded:
    """The observed effects of one ``load_state_dict`` call, by ``state_dict`` name."""

    copied: dict[str, Tensor] = field(default_factory=dict)
    missing: set[str] = field(default_factory=set)
    unexpected: set[str] = field(default_factory=set)
    unseen: set[str] = field(default_factory=set)
    """Entries that are neither parameters nor buffers, so that no copy shows whether they were loaded."""
    mismatched: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """The file's shape of each tensor whose shape differs from the model's."""
    errors: list[str] = field(default_factory=list)
    has_reported: bool = False
    """Whether the loader got far enough to report missing and unexpected keys."""


def has_memory(tensor: Tensor) -> bool:
    """Return whether a tensor has real memory, being neither on the meta device nor hollow."""
    return not tensor.is_meta and not is_hollow(tensor)


def watched(
    model: nn.Module, own: Mapping[str, Any], load: Callable[[], object], *, writes: bool
) -> Loaded:
    """Run ``load``, which calls ``model.load_state_dict``, and return a record of what it copied and reported.

    Args:
        own: the model's ``state_dict``.
        writes: whether tensors that have memory are changed.
    """
    loaded, reports = Loaded(), []
    # A scripted module refuses hooks, although its loader runs them.
    handle = nn.Module.register_load_state_dict_post_hook(
        model, lambda _, keys: reports.append(keys)
    )
    try:
        with _Copies(own, loaded, writes=writes), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "for .*: copying from a non-meta parameter")
            load()
    except Exception as error:  # of the user's hooks too
        if not reports or not isinstance(error, RuntimeError):
            loaded.errors.append(
                f"its loader fails with {type(error).__name__}: {first_line(error)}"
            )
        else:
            _note_errors(loaded, str(error).split("\n\t")[1:] or [first_line(error)])
    finally:
        handle.remove()
    loaded.has_reported = bool(reports)
    for report in reports:
        loaded.missing |= {name.replace(CHECKPOINTED, "") for name in report.missing_keys}
        loaded.unexpected |= {name.replace(CHECKPOINTED, "") for name in report.unexpected_keys}
    tensors = (
        *model.named_parameters(remove_duplicate=False),
        *model.named_buffers(remove_duplicate=False),
    )
    loaded.unseen = own.keys() - {name.replace(CHECKPOINTED, "") for name, _ in tensors}
    return loaded


def _note_errors(loaded: Loaded, errors: list[str]) -> None:
    for error in errors:
        if found := _MISMATCH.match(error):
            shape = tuple(map(int, re.findall(r"\d+", found[2])))
            loaded.mismatched[found[1].replace(CHECKPOINTED, "")] = shape
        else:
            loaded.errors.append(error.strip().rstrip(".")[:MAX_CAUSE_CHARS])


class _Copies(TorchFunctionMode):
    """A torch function mode that intercepts in-place writes to the model's tensors and their views."""

    def __init__(self, own: Mapping[str, Any], loaded: Loaded, *, writes: bool) -> None:
        super().__init__()
        self._loaded, self._writes = loaded, writes
        self._by_storage: dict[object, dict[str, Tensor]] = defaultdict(dict)
        for name, value in own.items():
            if isinstance(value, Tensor):
                self._by_storage[_storage(value)][name] = value

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        target = args[0] if args else None
        if isinstance(target, Tensor) and _IN_PLACE.fullmatch(getattr(func, "__name__", "")):
            sharing = self._by_storage.get(_storage(target))
            if sharing and func.__name__ != "requires_grad_":
                self._note(func, args, sharing)
                if not (self._writes and has_memory(target)):
                    return target
        return func(*args, **(kwargs or {}))

    def _note(self, func: Any, args: tuple[Any, ...], sharing: dict[str, Tensor]) -> None:
        target = args[0]
        names = [name for name, tensor in sharing.items() if _view(tensor) == _view(target)]
        if func is Tensor.copy_ and names:
            start_progress.advanced()
            if args[1] is not target:
                # As BatchNorm does with a counter that is missing from the file.
                self._loaded.copied |= dict.fromkeys(names, args[1].detach().expand(target.shape))
        elif not has_memory(target):
            self._loaded.errors.append(
                f"its loader changes {next(iter(names or sharing))} by {func.__name__}, which needs a model that is not "
                "built on the meta device"
            )


def _storage(tensor: Tensor) -> object:
    return id(tensor) if tensor.is_sparse else tensor.untyped_storage()


def _view(tensor: Tensor) -> object:
    return tensor.is_sparse or (tensor.shape, tensor.stride(), tensor.storage_offset())
