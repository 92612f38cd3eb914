"""Access to PyTorch's private and version-dependent APIs, and a probe that checks that they exist.

A name gets here only through ``_object``, ``_late``, ``_method`` or ``_attribute``, which also enter it for the probe, or through
``_optional`` if there is a fallback; a test refuses any other spelling of a private name, here and elsewhere. Most of what is
exported is torch's own object or an ``attrgetter``, so a use costs no Python call. No behavior depends on torch's version number,
since nightlies and vendors' builds lie between releases.

Importing this module loads nothing beyond ``import torch``, and succeeds whichever names are missing: scripts import it through
``distroml.elastic``, with any torch, and need few of them.
"""

from __future__ import annotations

import re
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from enum import Enum
from functools import cache, partial
from operator import attrgetter, methodcaller
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, NoReturn

import torch
import torch.distributed as c10d
from torch import Tensor, UntypedStorage, nn
from torch.autograd.graph import Node
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LambdaLR
from torch.utils.data import DataLoader

from distroml.errors import DistroMLError

OLDEST: Final = (2, 8)
NEWEST: Final = (2, 14)
"""The oldest and the newest release that the tests run with. A newer one is judged by the probe alone."""
_TESTED: Final = "DistroML is tested with torch {}.{} to {}.{}".format(*OLDEST, *NEWEST)
MAX_NAMED: Final = 8
"""The maximum number of missing names in one message, which every report of the node includes."""


class Part(Enum):
    """A feature that depends on private PyTorch APIs. The value is its name in messages."""

    TRAINING = "adapters"
    SHARDING = "sharded strategies"
    FSDP = "the strategy fsdp"
    MESH = "fsdp, tensor and pipeline parallelism"
    PIPELINE = "pipeline schedules"
    CALLBACKS = "distroml.elastic and fsdp"
    GPUS = "exchanges between GPUs"
    FSDP1 = "snapshots of scripts with FSDP1"
    FSDP1_EXPORT = "the export of FSDP1's weights from a state directory"
    SCHEDULES = "a new schedule in a continued run"
    IN_PLACE = "recovery in place"
    """In-place recovery. If its APIs are missing, scripts restart instead."""
    SCRIPTS = "some hooks of standby processes"
    """Optional hooks for scripts. Without them, a standby process has fewer points at which it can pause."""


class _Private(NamedTuple):
    name: str
    part: Part
    find: Callable[[], object]
    """A lookup that raises if the name is missing."""


_PRIVATE: list[_Private] = []


# --- the probe -----------------------------------------------------------------------------------------------------


@cache
def missing(part: Part) -> tuple[str, ...]:
    """Return the private APIs that a feature needs and the installed PyTorch does not have.

    It is safe before a fork: it starts no thread, touches no GPU and draws no random number.
    """
    return tuple(
        private.name for private in _PRIVATE if private.part is part and not _is_there(private)
    )


def probe(*parts: Part) -> str:
    """Return a message about the APIs missing for ``parts`` (default: all), or '' if none are missing."""
    affected = [part for part in parts or Part if missing(part)]
    names = [name for part in affected for name in missing(part)]
    return _missing_message(names, affected) if names else ""


def require(*parts: Part) -> None:
    """Raise ``DistroMLError`` if the installed PyTorch is missing a private API that the features ``parts`` need."""
    if problem := probe(*parts):
        raise DistroMLError(problem)


def warning() -> str:
    """Return a warning if the installed PyTorch is missing private APIs or is too old, or else an empty string."""
    # Not ``packaging``: it sorts 2.8.0a0 before 2.8, and rejects versions such as 2.8.0.nv25.06.
    release = re.match(r"(\d+)\.(\d+)", torch.__version__)
    is_too_old = release is not None and (int(release[1]), int(release[2])) < OLDEST
    return probe() or (f"torch {torch.__version__} is too old. {_TESTED}." if is_too_old else "")


def _is_there(private: _Private) -> bool:
    try:
        private.find()
    except Exception:  # another torch may fail in any way
        return False
    return True


def _missing_message(names: list[str], parts: list[Part]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return (
        f"torch {torch.__version__} is missing {', '.join(names[:MAX_NAMED])}{more}, "
        f"needed for {', '.join(part.value for part in parts)}. {_TESTED}."
    )


# --- the ways to declare a name ------------------------------------------------------------------------------------


def _optional(path: str) -> Any:
    """Return the object at ``module:name``, or None if this torch lacks it. The caller has a fallback, so it is not probed."""
    try:
        return resolve_name(path)
    except (AttributeError, ImportError):
        return None


def _late(part: Part, path: str) -> Callable[[], Any]:
    """Register ``module:name`` for the probe and return a lazy getter, for modules that torch loads on demand."""
    _PRIVATE.append(_Private(path.replace(":", ".").rstrip("."), part, partial(resolve_name, path)))
    return _PRIVATE[-1].find


def _object(part: Part, path: str) -> Any:
    """Register and return the object at ``module:name``.

    If it is missing, return a stub that raises when called. The stub is a class, since some are used as base classes.
    """
    find, private = _late(part, path), _PRIVATE[-1]
    if _is_there(private):
        return find()

    def refuse(*_arguments: object, **_named: object) -> NoReturn:
        raise DistroMLError(_missing_message([private.name], [part]))

    return type("Missing", (), {"__new__": refuse})


def _method(part: Part, path: str) -> Callable[..., Any]:
    """Return a function that calls the method ``module:Class.name`` of its first argument, whose class may override it."""
    _late(part, path)
    name = path.rpartition(".")[2]

    def call(owner: object, *arguments: object) -> Any:
        return getattr(owner, name)(*arguments)

    call.__name__ = name
    return call


def _attribute(part: Part, path: str, example: Callable[[], object]) -> str:
    """Register the attribute ``Class.name``, which the probe looks up on ``example()``, and return ``name``."""
    name = path.rpartition(".")[2]
    _PRIVATE.append(_Private(path, part, lambda: getattr(example(), name)))
    return name


def _stub_of(kind: Any) -> object:
    """Return an object with the attributes that the constructor of ``kind`` names, without calling it."""
    return SimpleNamespace(**dict.fromkeys(kind.__init__.__code__.co_names))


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
backend_of: Callable[[c10d.ProcessGroup, torch.device], Any] = _method(
    Part.GPUS, f"{_GROUP}._get_backend"
)
start_coalescing: Callable[[c10d.ProcessGroup, torch.device], None] = _method(
    Part.GPUS, f"{_GROUP}._start_coalescing"
)
end_coalescing: Callable[[c10d.ProcessGroup, torch.device], c10d.Work] = _method(
    Part.GPUS, f"{_GROUP}._end_coalescing"
)
_plugins = _object(Part.GPUS, "torch.distributed:Backend._plugins")


def backend_plugin(name: str) -> Callable[..., c10d.ProcessGroup] | None:
    """Return the process group factory of a plugin backend, or None for a built-in backend.

    Since 2.14, torch registers its own backends as plugins too, with factories that take other arguments.
    """
    factory = getattr(_plugins.get(name.upper()), "creator_fn", None)
    is_built_in = getattr(factory, "__module__", None) == c10d.Backend.__module__
    return None if is_built_in else factory


def gloo_options(host: str, timeout_s: float, threads: int) -> Any:
    """Return ``ProcessGroupGloo`` options that bind to ``host``, which the public constructor cannot do."""
    options = _GlooOptions()
    setattr(options, _DEVICES, [c10d.ProcessGroupGloo.create_device(hostname=host)])
    setattr(options, _TIMEOUT, timedelta(seconds=timeout_s))
    setattr(options, _THREADS, threads)
    return options


def backend_options(kind: Any, timeout_s: float) -> Any:
    """Return options with the given timeout for a backend class such as ``ProcessGroupNCCL``."""
    options = kind.Options()
    setattr(options, _TIMEOUT, timedelta(seconds=timeout_s))
    return options


def set_backend(group: c10d.ProcessGroup, device: torch.device, kind: Any, backend: Any) -> None:
    """Give a group its only backend, as ``init_process_group`` does, but without c10d's global state."""
    _set_default_backend(group, kind)
    _register_backend(group, device, kind, backend)


# --- modules -------------------------------------------------------------------------------------------------------

_Table = Callable[[nn.Module], dict[str, Any]]
"""A getter for a module's mutable dict of direct members, including entries that are None."""

parameter_table: _Table = attrgetter(_attribute(Part.TRAINING, "Module._parameters", nn.Module))
buffer_table: _Table = attrgetter(_attribute(Part.TRAINING, "Module._buffers", nn.Module))
module_table: _Table = attrgetter(_attribute(Part.TRAINING, "Module._modules", nn.Module))
non_persistent_buffers: Callable[[nn.Module], set[str]] = attrgetter(
    _attribute(Part.TRAINING, "Module._non_persistent_buffers_set", nn.Module)
)
MODULE_HOOKS: Final = (
    _attribute(Part.IN_PLACE, "Module._forward_pre_hooks", nn.Module),
    _attribute(Part.IN_PLACE, "Module._forward_hooks", nn.Module),
    _attribute(Part.IN_PLACE, "Module._backward_pre_hooks", nn.Module),
    _attribute(Part.IN_PLACE, "Module._backward_hooks", nn.Module),
)
GLOBAL_HOOKS: Final[dict[str, Any]] = {
    name: _optional(f"torch.{module}:_global_{name}_hooks")
    for module, names in (
        ("nn.modules.module", ("forward_pre", "forward", "backward_pre", "backward")),
        ("optim.optimizer", ("optimizer_pre", "optimizer_post")),
    )
    for name in names
}
"""The tables of the hooks that apply to all layers or to all optimizers."""
MODULE_VERSIONS: Final = _attribute(
    Part.TRAINING, "state_dict._metadata", lambda: nn.Module().state_dict()
)
"""The attribute of a ``state_dict`` by which modules recognize their older formats."""
EXTRA_STATE: Final[str] = (
    _optional("torch.nn.modules.module:_EXTRA_STATE_KEY_SUFFIX") or "extra state"
)
"""The key of a module's ``get_extra_state`` in a ``state_dict``, for messages."""
BatchNorm: type[nn.Module] = _object(Part.TRAINING, "torch.nn.modules.batchnorm:_BatchNorm")
NormBase: type[nn.Module] = _object(Part.TRAINING, "torch.nn.modules.batchnorm:_NormBase")
"""The base class of all layers that can have running statistics."""
RESET_PARAMETERS: Final = _attribute(
    Part.SHARDING, "MultiheadAttention._reset_parameters", lambda: nn.MultiheadAttention
)
"""The private name that some PyTorch layers use instead of ``reset_parameters``."""

import_compiler = _late(Part.TRAINING, "torch._dynamo:")
"""Imports Dynamo, which takes seconds and otherwise happens when the first optimizer is created."""
COMPILER_PACKAGE: Final = _PRIVATE[-1].name
"""The name of the package that ``import_compiler`` imports."""
never_compiled: Callable[[Callable[..., Any]], Callable[..., Any]] = _object(
    Part.IN_PLACE, "torch:_disable_dynamo"
)
"""Like ``torch.compiler.disable``, but imports Dynamo only in the first call."""
NEVER_COMPILED_MODULES: Final = never_compiled.__module__, f"{COMPILER_PACKAGE}.eval_frame"
"""The modules of the frames that ``never_compiled`` puts above a function."""


def hide_from_dynamo(*functions: Callable[..., Any]) -> bool:
    """Keep Dynamo from compiling some functions and what they call, without a wrapper. Return whether that is possible."""
    frames = _optional("torch:_C._dynamo.eval_frame")
    if not hasattr(frames, "set_code_exec_strategy"):
        return False
    action = _optional("torch:_C._dynamo.eval_frame._FrameAction.SKIP")
    skip = _optional("torch:_C._dynamo.eval_frame._FrameExecStrategy")(action, action)
    for function in functions:
        frames.set_code_exec_strategy(function.__code__, skip)
    return True


def _compiled_module() -> object:
    """Return a stub with the attributes of ``OptimizedModule``. A real one would make Dynamo patch PyTorch."""
    return _stub_of(import_compiler().OptimizedModule)


COMPILED: Final = _attribute(Part.TRAINING, "OptimizedModule._orig_mod", _compiled_module) + "."
"""The name component that ``torch.compile`` adds to parameter and module names."""
_activation_wrapper = _late(
    Part.TRAINING, "torch.distributed.algorithms._checkpoint.checkpoint_wrapper:ActivationWrapper"
)


def _wrapped_module() -> object:
    """Return a stub with the attributes of ``ActivationWrapper``, which is abstract."""
    return _stub_of(_activation_wrapper())


CHECKPOINTED: Final = (
    _attribute(Part.TRAINING, "ActivationWrapper._checkpoint_wrapped_module", _wrapped_module) + "."
)
"""The name component that ``checkpoint_wrapper`` and ``offload_wrapper`` add, except in a ``state_dict``."""


# --- tensors and their memory --------------------------------------------------------------------------------------

VERSION: Final = _attribute(Part.TRAINING, "Tensor._version", lambda: Tensor)
version_of: Callable[[Tensor], int] = attrgetter(VERSION)
"""Returns a tensor's count of in-place modifications."""
base_of: Callable[[Tensor], Tensor | None] = attrgetter(
    _attribute(Part.TRAINING, "Tensor._base", lambda: Tensor)
)
"""Returns the tensor that a view is based on, or None."""
TENSOR_HOOKS: Final = (
    _attribute(Part.TRAINING, "Tensor._backward_hooks", lambda: Tensor),
    _attribute(Part.TRAINING, "Tensor._post_accumulate_grad_hooks", lambda: Tensor),
)
"""A tensor's tables of hooks. Assigning one registers it with autograd."""
backward_hooks: Callable[[Tensor], dict[int, Any] | None] = attrgetter(TENSOR_HOOKS[0])
accumulation_hooks: Callable[[Tensor], dict[int, Any] | None] = attrgetter(TENSOR_HOOKS[1])
lazy_clone: Callable[[Tensor], Tensor] = _object(Part.TRAINING, "torch:_lazy_clone")
"""Returns a copy-on-write clone of a tensor."""
is_lazy_copy: Callable[[Tensor], bool] = _object(Part.TRAINING, "torch._C:_is_cow_tensor")
"""Returns whether a tensor is copy-on-write, which ends with its first write."""
storage_id: Callable[[UntypedStorage], int] = attrgetter(
    _attribute(Part.TRAINING, "UntypedStorage._cdata", lambda: UntypedStorage)
)
storage_use_count: Callable[[int], int] = _object(Part.TRAINING, "torch._C:_storage_Use_Count")
"""Returns the reference count of the storage with the given ``storage_id``."""
has_storage: Callable[[Tensor], bool] = _object(Part.TRAINING, "torch._C:_has_storage")
swap_memory: Callable[[UntypedStorage, UntypedStorage], None] | None = _optional(
    "torch:UntypedStorage._swap_data_ptr_"
)
swap_contents: Callable[[Tensor, Tensor], None] = _object(
    Part.TRAINING, "torch._C:_swap_tensor_impl"
)
"""Swaps the contents of two tensors, but not their classes or attributes, even if they have other references."""
foreach_copy: Callable[[Sequence[Tensor], Sequence[Tensor]], object] = _object(
    Part.SHARDING, "torch:_foreach_copy_"
)
FOREACH_ZERO: Final[object] = _object(Part.SHARDING, "torch:ops.aten._foreach_zero_.default")
FOR_MANY_TENSORS: Final = (
    _attribute(Part.SHARDING, "torch._foreach_add_", lambda: torch).removesuffix("add_"),
    _attribute(Part.SHARDING, "torch._fused_sgd_", lambda: torch).removesuffix("sgd_"),
)
"""The name prefixes of functions that apply one operation to a list of tensors."""


# --- subclasses of Tensor, and modes -------------------------------------------------------------------------------

make_subclass: Callable[..., Any] = _object(Part.SHARDING, "torch:Tensor._make_subclass")
make_wrapper_subclass: Callable[..., Any] = _object(
    Part.SHARDING, "torch:Tensor._make_wrapper_subclass"
)
is_wrapper_subclass: Callable[[object], bool] = _object(
    Part.TRAINING, "torch.utils._python_dispatch:is_traceable_wrapper_subclass"
)
NO_TORCH_FUNCTION: Final = _object(Part.SHARDING, "torch._C:_disabled_torch_function_impl")
"""The ``__torch_function__`` of a subclass that only has ``__torch_dispatch__``."""
DisableTorchFunctionSubclass: Callable[[], AbstractContextManager[None]] = _object(
    Part.SHARDING, "torch._C:DisableTorchFunctionSubclass"
)
TorchDispatchMode = _object(Part.MESH, "torch.utils._python_dispatch:TorchDispatchMode")
DisableTorchDispatch: Callable[[], AbstractContextManager[object]] = _object(
    Part.FSDP, "torch._C:_DisableTorchDispatch"
)
tree_leaves: Callable[[Any], list[Any]] = _object(Part.SHARDING, "torch.utils._pytree:tree_leaves")
tree_map_only: Callable[..., Any] = _object(Part.SHARDING, "torch.utils._pytree:tree_map_only")


# --- autograd ------------------------------------------------------------------------------------------------------


def _node() -> object:
    with torch.enable_grad():
        return torch.zeros((), device="cpu", requires_grad=True).div(2).grad_fn


_SAVED = _attribute(Part.TRAINING, "Node._saved_other", _node).removesuffix("other")
_PACKED = _attribute(Part.TRAINING, "Node._raw_saved_other", _node).removesuffix("other")


def saved_by(node: Node, name: str) -> Any:
    """Return a value saved by an autograd node, or None if it is absent or unpacking may rerun a forward pass."""
    packed = getattr(node, _PACKED + name, None)
    is_hooked = getattr(packed, "unpack_hook", None) is not None
    return None if is_hooked else getattr(node, _SAVED + name, None)


node_number: Callable[[Node], int] = methodcaller(_attribute(Part.FSDP, "Node._sequence_nr", _node))
next_node_number: Callable[[], int] = _object(Part.FSDP, "torch.autograd:_get_sequence_nr")
"""Returns the sequence number of the next autograd node that this thread creates."""
current_backward_id: Callable[[], int] = _object(Part.TRAINING, "torch._C:_current_graph_task_id")
"""Returns the ID of this thread's running backward pass, or -1 outside of one."""
after_backward: Callable[[Callable[[], None]], None] = _object(
    Part.CALLBACKS, "torch.autograd:Variable._execution_engine.queue_callback"
)
"""Queues a callback to run when the current backward pass finishes."""
running_node: Callable[[], Node | None] = _object(Part.IN_PLACE, "torch._C:_current_autograd_node")
"""Returns the autograd node that this thread is computing, or None, as in the callbacks at the end of a pass."""
RUN_BACKWARD = _attribute(Part.FSDP, "torch.autograd._engine_run_backward", lambda: torch.autograd)
_before_grad: ContextVar[Callable[[Sequence[Any]], None]] = ContextVar("before_grad")


@contextmanager
def before_autograd_grad(prepare: Callable[[Sequence[Any]], None]) -> Iterator[None]:
    """Call ``prepare`` with the outputs of each ``torch.autograd.grad`` of this thread, however its caller has imported that."""
    _wrap_backward()
    token = _before_grad.set(prepare)
    try:
        yield
    finally:
        _before_grad.reset(token)


@cache
def _wrap_backward() -> None:
    run = getattr(torch.autograd, RUN_BACKWARD)

    def run_prepared(outputs: Sequence[Any], *arguments: Any, **named: Any) -> Any:
        if not named.get("accumulate_grad") and (prepare := _before_grad.get(None)):
            prepare(outputs)
        return run(outputs, *arguments, **named)

    setattr(torch.autograd, RUN_BACKWARD, run_prepared)


# --- optimizers, schedulers and loaders ----------------------------------------------------------------------------


def _optimizer() -> Optimizer:
    class Example(Optimizer):
        """A throwaway subclass, because the constructor patches ``step`` on the class."""

    return Example([torch.zeros((), device="cpu")], {"lr": 1.0})


def _scheduler() -> LambdaLR:
    return LambdaLR(_optimizer(), lambda _: 1.0)


STEP_PRE_HOOKS: Final = _attribute(Part.SHARDING, "Optimizer._optimizer_step_pre_hooks", _optimizer)
HOOKS_SUFFIX: Final = STEP_PRE_HOOKS[STEP_PRE_HOOKS.rindex("_") :]
"""The name suffix of the attributes that hold hooks."""
step_pre_hooks: Callable[[Optimizer], OrderedDict[int, Any]] = attrgetter(STEP_PRE_HOOKS)
_HOOKED = _attribute(Part.SHARDING, "Optimizer.step.hooked", lambda: type(_optimizer()).step)
_STATE_DICT_HOOKS = _attribute(
    Part.SHARDING, "Optimizer._optimizer_state_dict_pre_hooks", _optimizer
)


def is_constructed(optimizer: object) -> bool:
    """Return whether ``Optimizer.__init__`` has run for this object. Many wrappers skip it."""
    return _STATE_DICT_HOOKS in vars(optimizer)


def runs_hooks(optimizer: object) -> bool:
    """Return whether an optimizer's ``step`` runs step hooks."""
    step = getattr(type(optimizer), "step", None)
    return isinstance(vars(optimizer).get(STEP_PRE_HOOKS), OrderedDict) and hasattr(step, _HOOKED)


step_post_hooks: Callable[[Optimizer], OrderedDict[int, Any]] = attrgetter(
    _attribute(Part.SHARDING, "Optimizer._optimizer_step_post_hooks", _optimizer)
)
STEP_COUNT: Final = _attribute(Part.TRAINING, "LRScheduler._step_count", _scheduler)
INNER_SCHEDULERS: Final = _attribute(
    Part.TRAINING, "ChainedScheduler._schedulers", lambda: ChainedScheduler([_scheduler()])
)
scaler_states: Callable[[torch.amp.GradScaler], dict[int, Any]] = attrgetter(
    _attribute(
        Part.TRAINING, "GradScaler._per_optimizer_states", lambda: torch.amp.GradScaler("cpu")
    )
)
"""Returns a scaler's record of what each optimizer has done since the last ``update``."""
_SCALER: Final = partial(torch.amp.GradScaler, "cpu")
SCALE: Final = _attribute(Part.TRAINING, "GradScaler._scale", _SCALER)
GROWTH_TRACKER: Final = _attribute(Part.TRAINING, "GradScaler._growth_tracker", _SCALER)
"""The attributes with a scaler's two tensors, which are None before its first use."""
LOADER_ITERATOR: Final = _attribute(Part.TRAINING, "DataLoader._iterator", lambda: DataLoader([]))
"""The attribute in which a ``DataLoader`` with ``persistent_workers`` stores its iterator and worker processes."""
LoaderIterator: type = _object(Part.CALLBACKS, "torch.utils.data.dataloader:_BaseDataLoaderIter")
loader_worker_loop: Callable[..., None] = _object(
    Part.TRAINING, "torch.utils.data._utils.worker:_worker_loop"
)
"""The function that torch runs in each worker process of a ``DataLoader``."""


def set_loader_worker_loop(loop: Callable[..., None]) -> None:
    """Make the worker processes that any ``DataLoader`` starts from now on run ``loop``."""
    setattr(sys.modules[loader_worker_loop.__module__], loader_worker_loop.__name__, loop)


def _loader_iterator() -> object:
    """Return a stub with the attributes of a loader's iterator.

    A real one asks whether the process group exists, after which a standby process would not preload torch.
    """
    return _stub_of(LoaderIterator)


BATCHES_YIELDED: Final = _attribute(Part.IN_PLACE, "DataLoaderIter._num_yielded", _loader_iterator)
INDEX_SAMPLER: Final = _attribute(
    Part.CALLBACKS, "DataLoader._index_sampler", lambda: DataLoader([])
)
MAKE_ITERATOR: Final = _attribute(
    Part.CALLBACKS, "DataLoader._get_iterator", lambda: DataLoader([])
)
MapFetcher = _object(Part.CALLBACKS, "torch.utils.data._utils.fetch:_MapDatasetFetcher")


# --- pipelines -----------------------------------------------------------------------------------------------------

_PIPELINING = "torch.distributed.pipelining"
_inputs_half = _late(Part.PIPELINE, f"{_PIPELINING}._backward:stage_backward_input")
_weights_half = _late(Part.PIPELINE, f"{_PIPELINING}._backward:stage_backward_weight")


def backward_to_inputs(
    outputs: list[Tensor], gradients: list[Tensor], inputs: list[Tensor], weights: Iterable[Any]
) -> list[dict[str, Any]]:
    """Compute the input gradients and detach ``outputs``. Return the groups for ``backward_to_weights``."""
    return _inputs_half()(outputs, gradients, inputs, iter(weights))[1]


def backward_to_weights(weights: Iterable[Any], groups: list[dict[str, Any]]) -> None:
    """Compute the weight gradients, completing a backward pass that ``backward_to_inputs`` started."""
    _weights_half()(iter(weights), groups)


def check_halves() -> None:
    """Raise unless a backward pass split into input and weight halves produces correct gradients.

    It is no part of ``probe``: a process that has run a backward pass cannot fork workers that use GPUs.
    """
    inputs, weight = (torch.tensor([value], requires_grad=True) for value in (2.0, 3.0))
    groups = backward_to_inputs([(inputs * weight).clone()], [torch.ones(1)], [inputs], [weight])
    is_first_right = inputs.grad == weight and all("intermediates" in group for group in groups)
    backward_to_weights([weight], groups)
    if not (is_first_right and weight.grad == inputs):
        raise ValueError("a backward pass in two halves gives wrong gradients")


def _schedule(name: str, stages_each: int, positions: int, micro_batches: int) -> Any:
    """Instantiate the named PyTorch pipeline schedule with stub stages."""
    stage = SimpleNamespace(
        num_stages=positions * stages_each, group_size=positions, group_rank=0, submod=None
    )
    kind = resolve_name(f"{_PIPELINING}:{name}")
    return kind(stage if stages_each == 1 else [stage] * stages_each, micro_batches)


def _action() -> object:
    return next(filter(None, _order_of(_gpipe())[0]))


# These have no underscore, but torch does not document them.
_gpipe = partial(_schedule, "ScheduleGPipe", 1, 2, 2)
_order_of = attrgetter(_attribute(Part.PIPELINE, "ScheduleGPipe.pipeline_order", _gpipe))
_kind_of = attrgetter(_attribute(Part.PIPELINE, "pipelining._Action.computation_type", _action))
_stage_of = attrgetter(_attribute(Part.PIPELINE, "pipelining._Action.stage_index", _action))


_PASSES: Final = {
    "FORWARD": "F",
    "FULL_BACKWARD": "B",
    "BACKWARD_INPUT": "I",
    "BACKWARD_WEIGHT": "W",
}
"""The letter for each pipeline action that computes. The keys are enum names, since the values vary by release."""


def schedule_orders(
    name: str, stages_each: int, positions: int, micro_batches: int
) -> list[list[tuple[str, int]]]:
    """Return each pipeline rank's ordered (pass letter, stage) actions under the named PyTorch schedule."""
    table = _order_of(_schedule(name, stages_each, positions, micro_batches))
    return [
        [
            (letter, _stage_of(action))
            for action in table[position]
            if action and (letter := _PASSES.get(_kind_of(action).name))
        ]
        for position in range(positions)
    ]


@contextmanager
def trying_pipelining(schedule: str) -> Iterator[None]:
    """Wrap the first use of a pipeline schedule, turning any failure into a ``DistroMLError``."""
    try:
        yield
    except Exception as error:
        raise DistroMLError(
            f"The schedule {schedule} uses private parts of {_PIPELINING}, which differ in torch "
            f"{torch.__version__} ({type(error).__name__}: {error}). {_TESTED}. Install one of these, or try another "
            "distributed.schedule."
        ) from error


# --- recovery in place ---------------------------------------------------------------------------------------------

_C10D = "torch.distributed.distributed_c10d"
_DDP = torch.nn.parallel.DistributedDataParallel
NEW_GROUP: Final = _attribute(
    Part.IN_PLACE, "distributed_c10d._new_process_group_helper", lambda: resolve_name(_C10D)
)
"""The name of the function that creates the groups for ``init_process_group`` and ``new_group``."""
BROADCAST_COALESCED: Final = _attribute(
    Part.IN_PLACE, "distributed._broadcast_coalesced", lambda: torch.distributed
)
"""The name of the function with which DDP, FSDP and ``set_model_state_dict`` send a model's tensors."""
known_groups = _object(Part.IN_PLACE, f"{_C10D}:_world")
register_group = _object(Part.IN_PLACE, f"{_C10D}:_register_process_group")
unregister_group = _object(Part.IN_PLACE, f"{_C10D}:_unregister_process_group")
work_of = _object(Part.IN_PLACE, "torch._C._distributed_c10d:_create_work_from_future")
register_backend = _register_backend
DEVICE_TYPES: Final = _attribute(
    Part.IN_PLACE, "ProcessGroup._device_types", lambda: c10d.ProcessGroup
)
devices_of: Callable[[c10d.ProcessGroup], list[torch.device]] = attrgetter(DEVICE_TYPES)


def store_of(group: c10d.ProcessGroup) -> c10d.Store | None:
    """Return a group's store, or None if this torch does not show it."""
    get_store: Callable[[], c10d.Store] | None = getattr(group, "get_group_store", None)
    return None if get_store is None else get_store()


LOADER_SIGNALS: Final = _optional("torch.utils.data._utils.signal_handling")
set_loader_handlers = _optional(
    "torch.utils.data._utils.signal_handling:_set_worker_signal_handlers"
)
"""The function of ``LOADER_SIGNALS`` with which a loader's worker sets its signal handlers, or None."""
set_timeout = _optional(f"{_C10D}:_set_pg_timeout")
"""The function by which scripts change a group's timeout, or None."""


def has_checkpoint_process() -> bool:
    """Return whether ``async_save`` has started the process that writes its checkpoints, and that stays."""
    return "torch.distributed.checkpoint" in sys.modules and bool(
        _optional("torch.distributed.checkpoint._async_process_executor:_CHECKPOINT_PROCESS")
    )


def group_timeouts_s() -> list[float]:
    """Return the current timeouts of this process's groups, as far as their backends show them."""
    timeouts_s = []
    with suppress(AttributeError):  # this torch has other names
        for group in list(known_groups.pg_map):
            for device in devices_of(group):
                with suppress(AttributeError):  # a plugin's backend may have no options
                    options = backend_of(group, device).options
                    timeouts_s.append(getattr(options, _TIMEOUT).total_seconds())
    return timeouts_s


def error_of(group: c10d.ProcessGroup, device: torch.device) -> str:
    """Return the kind of error that the watchdog of a group's backend has seen, or an empty string."""
    try:
        kind: str = backend_of(group, device).get_error().name
    except (AttributeError, RuntimeError):  # only the NCCL backend reports errors
        return ""
    return "" if kind == "SUCCESS" else kind


def error_in_groups() -> str:
    """Return the kind of error that a watchdog has seen in any of this process's groups, or an empty string."""
    with suppress(AttributeError):  # this torch has other names
        groups = list(known_groups.pg_map)
        errors = (error_of(group, device) for group in groups for device in devices_of(group))
        return next(filter(None, errors), "")
    return ""


def compile_as_group(kind: type) -> None:
    """Make Dynamo trace a subclass of ``ProcessGroup`` like torch's own. Older releases ask for the exact class."""
    if variable := _optional("torch._dynamo.variables.distributed:ProcessGroupVariable"):
        is_group = variable.is_process_group
        variable.is_process_group = staticmethod(
            lambda value: type(value) is kind or is_group(value)
        )


FORMER_ALL_GATHER: Final = _attribute(
    Part.IN_PLACE, "ProcessGroup._allgather_base", lambda: c10d.ProcessGroup
)
FORMER_REDUCE_SCATTER: Final = _attribute(
    Part.IN_PLACE, "ProcessGroup._reduce_scatter_base", lambda: c10d.ProcessGroup
)
"""What older releases call ``all_gather_single`` and ``reduce_scatter_single``."""
MAKE_REDUCER: Final = _attribute(Part.IN_PLACE, "DDP._ddp_init_helper", lambda: _DDP)
BUILTIN_HOOK: Final = _attribute(Part.IN_PLACE, "DDP._register_builtin_comm_hook", lambda: _DDP)
STATIC_GRAPH: Final = _attribute(Part.IN_PLACE, "DDP._set_static_graph", lambda: _DDP)
assume_order = _method(Part.IN_PLACE, "torch.distributed:Reducer._push_all_rebuilt_params")
"""Makes DDP's reducer assume that gradients arrive in parameter order."""
rebuild_buckets = _method(Part.IN_PLACE, "torch.distributed:Reducer._rebuild_buckets")
HAS_REBUILT_BUCKETS: Final = _attribute(
    Part.IN_PLACE, "DDP._has_rebuilt_buckets", lambda: _stub_of(_DDP)
)
"""Whether one of the wrapper's own forward passes has regrouped its buckets."""
zeros_like_buckets = _method(
    Part.IN_PLACE, "torch.distributed:Reducer._get_zeros_like_grad_buckets"
)
"""Calls ``zeros_like`` on each bucket of DDP's reducer, which a dispatch mode can thereby see."""


# --- FSDP1 ---------------------------------------------------------------------------------------------------------

_FSDP1 = "torch.distributed.fsdp"


def _flat_parameter() -> object:
    return SimpleNamespace(**resolve_name(f"{_FSDP1}:FlatParameter").__annotations__)


_LOCAL_SHARD = _attribute(Part.FSDP1, "FlatParameter._local_shard", _flat_parameter)
_flat_members = attrgetter(
    _attribute(Part.FSDP1_EXPORT, "FlatParameter._param_infos", _flat_parameter),
    _attribute(Part.FSDP1_EXPORT, "FlatParameter._shapes", _flat_parameter),
    _attribute(Part.FSDP1_EXPORT, "FlatParameter._strides", _flat_parameter),
    _attribute(Part.FSDP1_EXPORT, "FlatParameter._param_extensions", _flat_parameter),
    _attribute(Part.FSDP1_EXPORT, "FlatParameter._shard_param_infos", _flat_parameter),
)
_TIED = _attribute(Part.FSDP1_EXPORT, "FlatParameter._shared_param_infos", _flat_parameter)
FSDP1_WRAPPED: Final = (
    _attribute(
        Part.FSDP1_EXPORT,
        "FullyShardedDataParallel._fsdp_wrapped_module",
        lambda: _stub_of(resolve_name(f"{_FSDP1}:FullyShardedDataParallel")),
    )
    + "."
)
"""The name component that a wrapper of FSDP1 adds, except in a ``state_dict``."""
_flattened_flag = cache(_late(Part.FSDP1, f"{_FSDP1}._common_utils:FSDP_FLATTENED"))


def flat_shard(module: Any) -> Tensor | None:
    """Return this rank's shard of the parameters that a wrapper of FSDP1 has flattened; None for any other module."""
    if not _is_of_class(module, "FullyShardedDataParallel") or not module.params:
        return None
    require(Part.FSDP1)
    (flat,) = module.params
    return getattr(flat, _LOCAL_SHARD, flat.data)  # it has none before its first forward pass


def flattened_by(wrapper: Any) -> tuple[Iterable[tuple[Any, ...]], Iterable[Any]]:
    """Return torch's records of the parameters in a wrapper's ``flat_shard``, and of their further names if they are tied.

    A parameter has its name and module, its shape, its strides, its extension, and its place in the shard.
    """
    require(Part.FSDP1_EXPORT)
    (flat,) = wrapper.params
    return zip(*_flat_members(flat), strict=True), getattr(flat, _TIED)


def is_of_fsdp(owner: Any, name: str) -> bool:
    """Return whether FSDP1 makes an attribute by itself: the state of its wrapper, or a view of its flattened
    parameters.
    """
    if not issubclass(type(owner), nn.Module):
        return False
    if _is_of_class(owner, "FullyShardedDataParallel"):
        return name not in module_table(owner)
    value = vars(owner).get(name)
    return type(value) is Tensor and _is_of_class(base_of(value), "FlatParameter")


def is_flattened(parameter: Tensor) -> bool:
    """Return whether FSDP1 manages a parameter."""
    return _is_of_class(parameter, "FlatParameter") or (
        _FSDP1 in sys.modules and not missing(Part.FSDP1) and hasattr(parameter, _flattened_flag())
    )


def _is_of_class(value: object, name: str) -> bool:
    """Return whether an object is an instance of the named FSDP1 class, without importing FSDP."""
    return isinstance(value, getattr(sys.modules.get(_FSDP1), name, ()))


# --- schedulers of the learning rate ---------------------------------------------------------------------------------


def _sequential_scheduler() -> object:
    return _stub_of(torch.optim.lr_scheduler.SequentialLR)


SCHEDULER_PARTS = _attribute(Part.SCHEDULES, "SequentialLR._schedulers", _sequential_scheduler)
SCHEDULER_MILESTONES = _attribute(Part.SCHEDULES, "SequentialLR._milestones", _sequential_scheduler)


# --- in a script's own interpreter ---------------------------------------------------------------------------------

# ``runtime/script/inside/injected`` runs before torch is imported, and in interpreters without DistroML. So it spells these names itself,
# and wraps those that it finds. They stand here for the probe, and a test keeps both places alike.
_late(Part.SCRIPTS, "torch:_register_device_module")
_late(Part.SCRIPTS, "torch._C._distributed_c10d:_dump_fr_trace")
_late(Part.SCRIPTS, "torch.distributed.distributed_c10d:_world")
_late(Part.SCRIPTS, "torch.autograd:_engine_run_backward")
_late(Part.SCRIPTS, "torch.autograd:_make_grads")
_late(Part.SCRIPTS, "torch:_C._current_graph_task_id")
_late(Part.SCRIPTS, "torch:_C._len_torch_dispatch_stack")
_late(Part.SCRIPTS, "torch:_ops._len_torch_dispatch_stack_pre_dispatch")
_late(Part.SCRIPTS, "torch:_C.DisableTorchFunction")
_late(Part.SCRIPTS, "torch:_C._dynamo.eval_frame._FrameAction")
_late(Part.SCRIPTS, "torch:_C._dynamo.eval_frame._FrameExecStrategy")
_late(Part.SCRIPTS, "torch.distributed.tensor:DTensor._local_tensor")
_late(Part.SCRIPTS, "torch.nn.parallel:DistributedDataParallel._distributed_broadcast_coalesced")
_late(Part.SCRIPTS, "torch.nn.parallel:DistributedDataParallel._build_debug_param_to_name_mapping")
_late(Part.SCRIPTS, "torch.nn.parallel:DistributedDataParallel._pre_forward")
_attribute(Part.SCRIPTS, "DDP._comm_hooks", lambda: _stub_of(_DDP))
_attribute(
    Part.SCRIPTS,
    "DDP._join_config",
    lambda: _stub_of(resolve_name("torch.distributed.algorithms.join:Joinable")),
)
_FSDP_STATE = _late(Part.SCRIPTS, "torch.distributed.fsdp._fully_shard._fsdp_state:FSDPState")
_attribute(Part.SCRIPTS, "FSDPState._state_ctx", lambda: _stub_of(_FSDP_STATE()))
_attribute(Part.SCRIPTS, "DDP._module_parameters", lambda: _stub_of(_DDP))
_late(Part.SCRIPTS, "torch.distributed.fsdp._fully_shard._fsdp_state:FSDPState._root_pre_forward")
_late(Part.SCRIPTS, "torch.nn.utils.clip_grad:_get_total_norm")
_attribute(Part.SCRIPTS, "GradScaler._per_optimizer_states", _SCALER)
_attribute(Part.SCRIPTS, "GradScaler._scale", _SCALER)
_late(Part.SCRIPTS, "torch.utils.data.dataloader:_BaseDataLoaderIter")
_late(Part.SCRIPTS, "torch.utils.data.dataloader:_SingleProcessDataLoaderIter._next_data")
_late(Part.SCRIPTS, "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter._next_data")
_late(Part.SCRIPTS, "torch.utils.data._utils.signal_handling:_set_worker_signal_handlers")
_late(Part.SCRIPTS, "torch.cuda:_lazy_init")
_late(Part.SCRIPTS, "torch._inductor:")
_late(Part.SCRIPTS, "torch.distributed.rendezvous:_create_c10d_store")
_late(Part.SCRIPTS, "torch.jit._script:RecursiveScriptModule.save")
