"""The private names of torch that DistroML uses, and the probe that looks for them in the installed torch.

A name gets here only through ``_object``, ``_late`` or ``_attribute``, which also enter it for the probe; a test refuses any
other spelling, here and elsewhere. What is exported is torch's own object or an ``attrgetter``, so a use costs no Python call.

Importing this module loads nothing beyond ``import torch``, and succeeds whichever names are missing: scripts import it through
``distroml.elastic``, with any torch, and need few of them.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from enum import Enum, auto
from functools import cache, partial
from pkgutil import resolve_name
from typing import Any, Final, NamedTuple, NoReturn

import torch
import torch.distributed as c10d
from torch import Tensor

from distroml.errors import DistroMLError

SUPPORTED: Final = "2.13"
"""The release that the tests run with. ``pyproject.toml`` allows no other."""
MAX_NAMED: Final = 8
"""Names in one message, which is in every report of the node."""


class Part(Enum):
    """What cannot do without a name."""

    TRAINING = auto()
    """Every job with an adapter."""
    GPUS = auto()


class _Private(NamedTuple):
    name: str
    part: Part
    find: Callable[[], object]
    """Raises if the name is missing."""


_PRIVATE: list[_Private] = []


# --- the probe -----------------------------------------------------------------------------------------------------


@cache
def missing(part: Part) -> tuple[str, ...]:
    """The names of a part that the installed torch lacks.

    It is safe before a fork: it starts no thread, touches no GPU and draws no random number.
    """
    return tuple(one.name for one in _PRIVATE if one.part is part and not _is_there(one))


def probe(*parts: Part) -> str:
    """What the installed torch lacks for these parts, or for all, and what to install; empty if nothing."""
    names = [name for part in parts or Part for name in missing(part)]
    return _lacks(names) if names else ""


def require(*parts: Part) -> None:
    """Raise ``DistroMLError`` unless the installed torch has all names of these parts."""
    if lacks := probe(*parts):
        raise DistroMLError(lacks)


def _is_there(private: _Private) -> bool:
    try:
        private.find()
    except Exception:  # another torch may fail in any way
        return False
    return True


def _lacks(names: list[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return f"torch {torch.__version__} lacks {', '.join(names[:MAX_NAMED])}{more}. {_ADVICE}"


_ADVICE: Final = f"DistroML supports torch {SUPPORTED}.x: pip install 'torch=={SUPPORTED}.*'"


# --- the three ways to declare a name ------------------------------------------------------------------------------


def _late(part: Part, path: str) -> Callable[[], Any]:
    """A function that gives the object at ``module:name``, for modules that ``import torch`` does not load."""
    _PRIVATE.append(_Private(path.replace(":", ".").rstrip("."), part, partial(resolve_name, path)))
    return _PRIVATE[-1].find


def _object(part: Part, path: str) -> Any:
    """The object at ``module:name``. If it is missing: a class, since some are base classes, that raises when it is called."""
    find, private = _late(part, path), _PRIVATE[-1]
    if _is_there(private):
        return find()

    def refuse(*_arguments: object, **_named: object) -> NoReturn:
        raise DistroMLError(_lacks([private.name]))

    return type("Missing", (), {"__new__": refuse})


def _attribute(part: Part, path: str, example: Callable[[], object]) -> str:
    """The name in ``Class.name``, an attribute that ``example()`` must have."""
    name = path.rpartition(".")[2]
    _PRIVATE.append(_Private(path, part, lambda: getattr(example(), name)))
    return name


# --- process groups ------------------------------------------------------------------------------------------------

_GROUP = "torch.distributed:ProcessGroup"
_GlooOptions = _object(Part.TRAINING, "torch.distributed:ProcessGroupGloo._Options")
_DEVICES = _attribute(Part.TRAINING, "ProcessGroupGloo.Options._devices", lambda: _GlooOptions)
_THREADS = _attribute(Part.TRAINING, "ProcessGroupGloo.Options._threads", lambda: _GlooOptions)
# The options of Gloo and of NCCL inherit it.
_TIMEOUT = _attribute(Part.TRAINING, "Backend.Options._timeout", lambda: _GlooOptions)
_set_default_backend = _object(Part.TRAINING, f"{_GROUP}._set_default_backend")
_register_backend = _object(Part.TRAINING, f"{_GROUP}._register_backend")

set_group_name: Callable[[c10d.ProcessGroup, str], None] = _object(
    Part.TRAINING, f"{_GROUP}._set_group_name"
)
backend_of: Callable[[c10d.ProcessGroup, torch.device], Any] = _object(
    Part.GPUS, f"{_GROUP}._get_backend"
)
start_coalescing: Callable[[c10d.ProcessGroup, torch.device], None] = _object(
    Part.GPUS, f"{_GROUP}._start_coalescing"
)
end_coalescing: Callable[[c10d.ProcessGroup, torch.device], c10d.Work] = _object(
    Part.GPUS, f"{_GROUP}._end_coalescing"
)
all_gather_flat: Callable[[c10d.ProcessGroup, Tensor, Tensor], c10d.Work] = _object(
    Part.GPUS, f"{_GROUP}._allgather_base"
)


def gloo_options(host: str, timeout_s: float, threads: int) -> Any:
    """For a ``ProcessGroupGloo`` that listens at ``host``; its public constructor chooses an address by itself."""
    options = _GlooOptions()
    setattr(options, _DEVICES, [c10d.ProcessGroupGloo.create_device(hostname=host)])
    setattr(options, _TIMEOUT, timedelta(seconds=timeout_s))
    setattr(options, _THREADS, threads)
    return options


def nccl_options(timeout_s: float) -> Any:
    """For a ``ProcessGroupNCCL``."""
    options = c10d.ProcessGroupNCCL.Options()
    setattr(options, _TIMEOUT, timedelta(seconds=timeout_s))
    return options


def set_backend(group: c10d.ProcessGroup, device: torch.device, kind: Any, backend: Any) -> None:
    """Give a group its only backend, as ``init_process_group`` does, but without c10d's global state."""
    _set_default_backend(group, kind)
    _register_backend(group, device, kind, backend)
