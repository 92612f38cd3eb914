"""A script's process loads nothing frozen, whatever the import contracts cannot see: packages, hooks and names in strings."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

FROZEN = (
    "distroml.deploy",
    "distroml.runtime.datasets.formats",
    "distroml.runtime.integrations",
    "distroml.runtime.script.inside.elastic",
    "distroml.runtime.training.frameworks",
    "distroml.runtime.training.health",
    "distroml.runtime.training.state.arithmetic_flags",
    "distroml.runtime.training.state.changes",
    "distroml.runtime.training.state.initialization",
    "distroml.runtime.training.step",
    "distroml.runtime.training.strategies",
    "distroml.runtime.workspace.environments",
    "distroml.sdk.orchestrator",
)
SCRIPT = """
import importlib, pkgutil, sys
import distroml
from distroml.runtime.script.inside import controller, fronts, groups, restore, state

distroml.log, distroml.saved, distroml.time_left, distroml.epochs, list(distroml.steps(1))
for package in (controller, fronts, groups, restore, state):
    for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
        if ".trainer." not in module.name:  # these import Transformers, which is optional and slow to load
            importlib.import_module(module.name)
fronts.install()
print(*sys.modules)
"""


def test_steps_and_recovery_in_place_load_nothing_frozen() -> None:
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
    loaded = done.stdout.split()
    assert "distroml.runtime.script.inside.fronts.frameworks.lightning.data" in loaded
    assert not [name for name in loaded if name.startswith(FROZEN)]


def test_the_worker_of_a_script_loads_no_torch() -> None:
    script = "import sys, distroml.runtime.script.worker.entry; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=100)
    assert "torch" not in loaded.split()
