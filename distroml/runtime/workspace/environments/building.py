"""Builds cached folders for a worker: once on each node, within a time limit, and with progress in the job's log."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from blake3 import blake3

from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.workspace.environments import cache
from distroml.runtime.workspace.environments.failures import UnmetRequirement
from distroml.runtime.workspace.environments.installing import Installer
from distroml.runtime.workspace.secrets import secrets_of
from distroml.spec.scripts import variables_of

INSTALL_TIMEOUT_S = 1800.0
OPTIONAL_TIMEOUT_S = 120.0
"""Timeout for installing something that the job may not need."""
POLL_S = 0.1
REPORT_EVERY_S = 60.0
"""How often the log says that an installation is still running."""
NAME_BYTES = 10
_SETTINGS_OF_INSTALLERS = ("PIP_", "UV_", "CONDA_", "MAMBA_")


class Builder:
    """Builds the cached environments and tools that one worker needs.

    Args:
        check: called periodically while waiting; if it raises, the wait is aborted and the installer stopped.
    """

    def __init__(self, plan: WorkerPlan, check: Callable[[], None]) -> None:
        self.plan, self._check = plan, check
        self.variables = {**os.environ, **variables_of(plan.spec.env), **secrets_of(plan)}

    def folder_for(self, *inputs: object, section: str = "", text: str = "") -> Path:
        """Return the cache folder named by a hash of ``inputs`` and the variables that affect installers.

        Secrets contribute only their names, so rotating a token does not cause a rebuild.

        Args:
            section: a subdirectory of the cache with its own eviction limit.
            text: the installers' input; variables that it references are included in the hash.
        """
        variables = variables_of(self.plan.spec.env)
        relevant = {
            name: variables.get(name)
            for name in (*variables, *self.plan.spec.secrets)
            if name.startswith(_SETTINGS_OF_INSTALLERS) or f"${{{name}}}" in text
        }
        key = json.dumps([inputs, relevant], sort_keys=True, default=str)
        name = blake3(key.encode()).hexdigest(NAME_BYTES)
        return Path(self.plan.environments_dir, section, name)

    def build(self, folder: Path, what: str, make: Callable[[Installer], None]) -> None:
        """Build ``folder`` with ``make`` unless it is cached, and protect it from eviction until this process exits.

        ``what`` describes the folder's contents in log messages.

        Raises:
            UnmetRequirement: the build failed.
        """
        self._obtain(folder, what, make, INSTALL_TIMEOUT_S)

    def try_to_build(self, folder: Path, what: str, make: Callable[[Installer], None]) -> bool:
        """Build an optional cache folder like ``build``, but return whether it is available instead of raising.

        A run tries only once per node, so that no recovery waits for an unreachable package index.
        """
        failed = Path(self.plan.run_dir, "workers", f"not-installed-{folder.name}")

        def make_once(installer: Installer) -> None:
            if failed.exists():
                raise UnmetRequirement("was not installed at this job's first try")
            try:
                make(installer)
            except UnmetRequirement:
                with suppress(OSError):
                    failed.parent.mkdir(parents=True, exist_ok=True)
                    failed.touch()
                raise

        try:
            self._obtain(folder, what, make_once, OPTIONAL_TIMEOUT_S)
        except (UnmetRequirement, OSError) as error:
            why = error if isinstance(error, UnmetRequirement) else f"was not installed: {error}"
            say(f"environment: {what} on node {self.plan.node} {why}. The job goes on without it")
            return False
        return True

    def _obtain(
        self, folder: Path, what: str, make: Callable[[Installer], None], limit_s: float
    ) -> None:
        wait, node = _InstallWait(self._check, limit_s), self.plan.node

        def fill(lock: int) -> None:
            message = f"installing {what} on node {node}"
            wait.report(message)
            make(Installer(folder, self.variables, lock, lambda: wait.pause(message)))

        waiting = f"another worker on node {node} installs {what}; its log has the output"
        cache.obtain(folder, fill, lambda: wait.pause(waiting))


class _InstallWait:
    """Bounds the wait for an environment, and logs what is waited for."""

    def __init__(self, check: Callable[[], None], limit_s: float) -> None:
        self._check, self._limit_s = check, limit_s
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
        if time.monotonic() - self._began_s >= self._limit_s:
            raise UnmetRequirement(
                f"was not installed within {self._limit_s:g} s; the job's log shows how far it got. Send wheels of "
                "what takes so long, or install it on the nodes"
            )
        self.report(what)
        time.sleep(POLL_S)
