"""Loads a job's adapter according to its ``framework``."""

from __future__ import annotations

import sys
from pkgutil import resolve_name
from typing import Final

from distroml.common.missing_packages import missing_for_framework
from distroml.errors import InvalidSpec
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.worker_side.user_code import note_loaded
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.adapter.builtin.adapter import entry_object, load_adapter
from distroml.runtime.training.frameworks.arrays.adapter import ArrayAdapter
from distroml.runtime.training.frameworks.arrays.bridge import Bridge
from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.values.variables.kinds import forget_classes
from distroml.runtime.training.state.values.variables.user_code import set_adapter_modules
from distroml.spec import JobSpec
from distroml.spec.frameworks.arrays import ADAPTERS

_ENGINES: Final = {"jax": "JaxEngine", "tensorflow": "KerasEngine"}
"""The engine class of each framework, defined in that framework's ``engine`` module."""
_HOOKS_FOR_TORCH: Final = (
    "build_dataloader", "build_optimizer", "build_scheduler", "evaluate", "init_distributed", "loss", "loss_count", "measure",
    "restore_state", "serialize_state", "set_up", "train_step",
)  # fmt: skip
"""``FrameworkAdapter`` methods that trigger a warning on a JAX or Keras adapter that never calls them."""


def adapter_of(plan: WorkerPlan) -> FrameworkAdapter:
    """Import the framework and the user's code, and create the job's adapter.

    Raises:
        InvalidSpec: a package, the class or a method of it is missing, or the class is for another framework.
    """
    spec = plan.spec
    if missing := missing_for_framework(spec.framework):
        raise InvalidSpec(missing, field="framework")
    if spec.framework in ADAPTERS:
        return _bridged(spec, plan.threads)
    if spec.framework == "huggingface":
        adapter: FrameworkAdapter = resolve_name(
            f"{__package__}.huggingface.adapter:HuggingFaceAdapter"
        )()
        adapter.spec = spec
        return adapter
    adapter = load_adapter(spec, has_datasets=bool(plan.datasets))
    _note_user_code(type(adapter), spec)
    return adapter


def _note_user_code(kind: type, spec: JobSpec) -> None:
    """Register the packages of the entrypoint and of its adapter base classes as user code."""
    bases = (base for base in kind.__mro__ if issubclass(base, ArrayAdapter | FrameworkAdapter))
    entry = [spec.entrypoint.partition(":")[0]] if spec.entrypoint else []
    set_adapter_modules([*entry, *(base.__module__ for base in bases)])
    forget_classes()


def _bridged(spec: JobSpec, threads: int) -> Bridge:
    package = f"{__package__}.{spec.framework}"
    # This comes first: importing the user's module may run a computation, which fixes the framework's thread count.
    resolve_name(f"{package}.process:configure")(threads)
    engine = resolve_name(f"{package}.engine:{_ENGINES[spec.framework]}")
    before, entrypoint = frozenset(sys.modules), str(spec.entrypoint)
    kind = _checked(entry_object(entrypoint, spec.code), spec)
    note_loaded(entrypoint.partition(":")[0], before)
    _note_user_code(kind, spec)
    user = kind()
    user.spec = spec
    return Bridge(user, engine(user))


def _checked(kind: object, spec: JobSpec) -> type[ArrayAdapter]:
    base, where = ADAPTERS[spec.framework], f"entrypoint '{spec.entrypoint}'"
    if not isinstance(kind, type) or not issubclass(kind, ArrayAdapter | FrameworkAdapter):
        raise InvalidSpec(f"{where} is not a class derived from {base}.", field="entrypoint")
    if not issubclass(kind, ArrayAdapter) or kind.framework != spec.framework:
        own = kind.framework if issubclass(kind, ArrayAdapter) else "pytorch"
        raise InvalidSpec(
            f"{where} is an adapter for {own}, and the job's framework is '{spec.framework}'. Set 'framework: {own}', or "
            f"derive the class from {base}.",
            field="framework",
        )
    for name in _HOOKS_FOR_TORCH:
        if hasattr(kind, name) and not hasattr(resolve_name(base), name):
            guesses.unsure(
                f"method {name}",
                f"The {where} defines {name}, which {base} never calls.",
                "It runs only if your own code calls it.",
                "Leave it out, or give it another name.",
            )
    return kind
