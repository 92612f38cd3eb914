"""Former names of modules that others rely on. They can still be imported, unpickled and run with ``python -m``."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, Final

_PROGRAMS: Final = {
    "config.checked": "node.config.checked",  # `distroml up` imports it on hosts of any version
    "host.sandbox": "common.host.isolation.sandbox",  # an agent that has not restarted yet runs it
    "kubernetes.__main__": "deploy.kubernetes.__main__",  # manifests run it
    "runtime.dataset_jobs.__main__": "runtime.datasets.tasks.__main__",  # stored jobs run it
    "slurm.task": "deploy.slurm.task",  # running allocations start it
}
_PICKLED: Final = {
    "client.python.job": "sdk.jobs.job",
    "client.python.resubmitting": "sdk.jobs.resubmitting",
    "client.python.submitting": "sdk.jobs.submitting",
    "client.python.sweeps": "sdk.jobs.sweeps",
    "external.datasets": "sdk.datasets",
    "external.orchestrator": "sdk.orchestrator",
    "external.registry": "sdk.registry",
    "labels": "spec.labels",
    "node_labels": "spec.node_labels",
    "runtime.control.meetings": "runtime.control.worker_side.barriers",
    "runtime.elastic.run": "runtime.script.elastic.run",
    "runtime.script.telling": "runtime.script.log",
    "runtime.training.adapter": "runtime.training.adapter.base",  # the package forwards its class
    "runtime.training.group.launched": "runtime.training.communication.launched",
    "runtime.training.group.rendezvous": "runtime.training.communication.rendezvous",
    "runtime.training.state.checkpoint_manager": "runtime.training.checkpointing.manager",
    "spec_datasets": "spec.datasets",
    "spec_strategies": "spec.strategies",
    "tracking": "spec.tracking",
}
"""They define public names or parts of a ``JobSpec``, which pickles refer to by their module."""

MOVED: Final = {
    f"distroml.{former}": f"distroml.{present}"
    for former, present in (_PROGRAMS | _PICKLED).items()
}
PICKLED_AS: Final = {
    f"distroml.{present}": f"distroml.{former}" for former, present in _PICKLED.items()
}
"""The name that nodes of every version can import, by the present one."""
_PACKAGES: Final = frozenset(name.rpartition(".")[0] for name in MOVED)


class Finder:
    """Is asked last, so it never hides a module that exists."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name in MOVED and (present := importlib.util.find_spec(MOVED[name])):
            alias: Any = _Alias(present)
            return ModuleSpec(name, alias, origin=present.origin)
        return ModuleSpec(name, None, is_package=True) if name in _PACKAGES else None


class _Alias:
    """Loads no second copy of a module: both names mean the same one."""

    def __init__(self, present: ModuleSpec) -> None:
        self._present = present

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(self._present.name)

    def get_code(self, name: str) -> CodeType:
        """What ``python -m`` runs."""
        loader: Any = self._present.loader
        code: CodeType = loader.get_code(self._present.name)
        return code


def install() -> None:
    """Make the former names importable in this process."""
    if Finder not in sys.meta_path:
        sys.meta_path.append(Finder)
