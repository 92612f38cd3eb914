"""Aliases that let moved modules be imported, unpickled and run under their former names."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, Final

_PROGRAMS: Final = {
    "config.checked": "node.config.checked",  # `distroml up` imports it on hosts of any version
    "demo.__main__": "local_cluster.demo.__main__",  # people run it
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
    "runtime.elastic.run": "runtime.script.inside.elastic.run",
    "runtime.script.deadline": "runtime.script.inside.deadline",
    "runtime.script.in_place.frameworks.accelerate.epochs": "runtime.script.inside.fronts.loops.epochs",
    "runtime.script.memory.loop": "runtime.script.inside.fronts.loops.steps",
    "runtime.script.inside.loops.batches": "runtime.script.inside.fronts.loops.batches",
    "runtime.script.telling": "runtime.script.inside.log",
    "runtime.training.adapter": "runtime.training.adapter.base",  # the package forwards its class
    "runtime.training.group.launched": "runtime.training.communication.launched",
    "runtime.training.group.rendezvous": "runtime.training.communication.rendezvous",
    "runtime.training.state.checkpoint_manager": "runtime.training.checkpointing.manager",
    "spec.frameworks.huggingface": "spec.frameworks.huggingface_section",
    "spec_checks": "spec.checks",
    "spec_datasets": "spec.datasets",
    "spec_strategies": "spec.strategies",
    "tracking": "spec.tracking",
}
"""Moved modules that define public names or sections of ``JobSpec``, which pickles refer to by module."""
_PICKLED_IN_BETWEEN: Final = {
    "runtime.script.elastic.run": "runtime.script.inside.elastic.run",
    "runtime.script.log": "runtime.script.inside.log",
}
"""The second names of modules in ``_PICKLED`` that have moved twice."""
_INSIDE: Final = "distroml.runtime.script.inside."
_FOLDERS_IN_STATES: Final = {
    "in_place.frameworks": "fronts.frameworks",
    "in_place": "restore.replay",
    "loops": "fronts.loops",
    "memory": "restore.rollback",
    "shared.snapshots": "state.capture",
    "shared": "state",
}
"""The folders below ``_INSIDE`` whose classes the saved states of 0.5.0 name. The first that matches counts."""
_MENTIONED: Final = (
    "accounts client.answers client.authorization client.causes client.failover client.logins client.oidc "
    "client.python.call client.python.connections client.python.functions client.python.searches client.responses "
    "client.sizes client.streams client.target client.trace_headers commands commands.accounts commands.base "
    "commands.checkpoints commands.cluster commands.datasets commands.generations commands.housekeeping commands.jobs "
    "commands.pausing commands.projects commands.tracking commands.webhooks commands.worker_groups dataset_tasks "
    "datasets durable host host.sandbox host.sandbox_plan lacking launchers levels misspelt model.dataset_tasks "
    "model.events model.generations model.host_failures model.incidents model.inventory model.owners model.platforms model.roster "
    "model.saved model.stacks model.standing model.statuses model.timesheets model.traces printable projects reports "
    "runtime.training.metrics selection spec_errors spec_scripts store_urls text text.causes text.decoding "
    "text.documents text.json_text text.lookalikes text.toml_text text.values tokens trees webhooks worker_groups"
)
"""Former modules that a function pickled by an older ``submit`` may import without using them.

If a function uses ``distroml``, cloudpickle makes it import every loaded submodule whose name it mentions, even as in
``torchvision.datasets`` or ``row.text``. These modules therefore import as empty packages.
"""

MOVED: Final = {
    f"distroml.{former}": f"distroml.{present}"
    for former, present in (_PROGRAMS | _PICKLED | _PICKLED_IN_BETWEEN).items()
}
PICKLED_AS: Final = {
    f"distroml.{present}": f"distroml.{former}" for former, present in _PICKLED.items()
}
"""Map from a module's current name to the former name, which nodes of every version can import."""
_EMPTY: Final = {
    name.rsplit(".", depth)[0] for name in MOVED for depth in range(1, name.count("."))
} | {f"distroml.{name}" for name in _MENTIONED.split()}


class Finder:
    """Import hook for former module names. It is last in ``sys.meta_path``, so it never hides a real module."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        moved = MOVED.get(name) or _in_moved_folder(name)
        present = importlib.util.find_spec(moved) if moved else None
        # Through an alias of a package, Python would load second copies of its modules.
        if present and (name in MOVED or present.submodule_search_locations is None):
            alias: Any = _Alias(present)
            return ModuleSpec(name, alias, origin=present.origin)
        return ModuleSpec(name, None, is_package=True) if present or name in _EMPTY else None


def _in_moved_folder(name: str) -> str | None:
    for former, present in _FOLDERS_IN_STATES.items():
        if f"{name}.".startswith(f"{_INSIDE}{former}."):
            return name.replace(_INSIDE + former, _INSIDE + present, 1)
    return None


class _Alias:
    """Loader that binds a former name to the current module instead of loading a second copy."""

    def __init__(self, present: ModuleSpec) -> None:
        self._present = present

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(self._present.name)

    def get_code(self, name: str) -> CodeType:
        """Return the current module's code, for ``python -m``."""
        loader: Any = self._present.loader
        code: CodeType = loader.get_code(self._present.name)
        return code


def install() -> None:
    """Make the former names importable in this process."""
    if Finder not in sys.meta_path:
        sys.meta_path.append(Finder)
