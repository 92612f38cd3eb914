"""The interpreter that a job's script runs with: the node's own, or that of a virtual environment over it."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from blake3 import blake3

from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.workspace.environments import cache, layering
from distroml.runtime.workspace.environments.failures import TransientError, Unmet
from distroml.runtime.workspace.environments.installing import Installation
from distroml.runtime.workspace.environments.recipe import Recipe
from distroml.runtime.workspace.secrets import secrets_of
from distroml.spec.scripts import variables_of

INSTALL_TIMEOUT_S = 1800.0
POLL_S = 0.1
REPORT_EVERY_S = 60.0
"""How often the log says that an installation is still running."""
NAME_BYTES = 10


def interpreter_for(plan: WorkerPlan, code_dir: Path, check: Callable[[], None]) -> str:
    """Path of the Python that has the job's packages; they are installed first if no job on this node had them before.

    Args:
        check: called while it waits; what it raises ends the wait, and the installer.

    Raises:
        InvalidSpec: the packages cannot be had; says why.
        Unavailable: the same, where another try may succeed.
    """
    file = plan.spec.environment
    if file is None:
        return sys.executable
    try:
        return str(layering.python_of(_environment(plan, Recipe(code_dir, file), check)))
    except Unmet as error:
        raise error.named(file, plan.node) from None
    except OSError as error:
        raise TransientError(f"was not installed: {error}").named(file, plan.node) from None


def _environment(plan: WorkerPlan, recipe: Recipe, check: Callable[[], None]) -> Path:
    variables = variables_of(plan.spec.env)
    folder = Path(plan.environments_dir) / _name_of(recipe, variables, plan.spec.secrets)
    wait = _InstallWait(check)

    def make(lock: int) -> None:
        told = f"installing {recipe.file} on node {plan.node}"
        wait.report(told)
        given = {**os.environ, **variables, **secrets_of(plan)}
        Installation(folder, given, lock, lambda: wait.pause(told)).run(recipe)

    waiting = f"another worker on node {plan.node} installs {recipe.file}; its log has the output"
    cache.obtain(folder, make, lambda: wait.pause(waiting))
    say(f"environment: {recipe.file} is ready in {folder}")
    return folder


def _name_of(recipe: Recipe, variables: Mapping[str, str], secrets: tuple[str, ...]) -> str:
    """A hash of all that decides what is installed. Of secrets only the names count: a new token changes nothing."""
    text = "".join(recipe.texts.values())
    heeded = {
        name: variables.get(name)
        for name in (*variables, *secrets)
        if name.startswith(("PIP_", "UV_")) or f"${{{name}}}" in text
    }
    node = (sys.version, sys.base_prefix, layering.node_fingerprint())
    whole = json.dumps([str(recipe.file), recipe.digests(), heeded, node], sort_keys=True)
    return blake3(whole.encode()).hexdigest(NAME_BYTES)


class _InstallWait:
    """Bounds the wait for an environment, and logs what is waited for."""

    def __init__(self, check: Callable[[], None]) -> None:
        self._check = check
        self._began_s = self._told_s = time.monotonic()
        self._told = ""

    def report(self, what: str) -> None:
        now_s = time.monotonic()
        if what != self._told or now_s - self._told_s >= REPORT_EVERY_S:
            since = f" ({now_s - self._began_s:.0f} s so far)" if what == self._told else ""
            say(f"environment: {what}{since}")
            self._told, self._told_s = what, now_s

    def pause(self, what: str) -> None:
        self._check()
        if time.monotonic() - self._began_s >= INSTALL_TIMEOUT_S:
            raise Unmet(
                f"was not installed within {INSTALL_TIMEOUT_S:g} s; the job's log shows how far it got. Send wheels of "
                "what takes so long, or install it on the nodes"
            )
        self.report(what)
        time.sleep(POLL_S)
