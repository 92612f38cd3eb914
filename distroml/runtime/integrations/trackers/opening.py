"""Creation of a job's tracker sink, using the current permissions and secret of its project."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.errors import PermissionDenied
from distroml.model import Job
from distroml.model.datasets.dataset import PinnedDataset
from distroml.runtime.integrations.trackers.mlflow import MlflowSink
from distroml.runtime.integrations.trackers.permissions import check_target, destinations
from distroml.runtime.integrations.trackers.server import Server
from distroml.runtime.integrations.trackers.sink import Params, Sink, TrackerError
from distroml.runtime.integrations.trackers.tensorboard import TensorboardSink
from distroml.runtime.integrations.trackers.wandb import USERNAME, WandbSink
from distroml.runtime.storage.stores.threads import StoreThreads
from distroml.runtime.workspace.secrets import directory_of, look_up, why_missing
from distroml.spec import JobSpec
from distroml.spec.names import DEFAULT_PROJECT
from distroml.spec.tracking import Mlflow, Tensorboard, targets_of

THREADS_PER_PROJECT = 4


class Sinks:
    """A node's factory of tracker sinks."""

    def __init__(
        self,
        node: str,
        secrets_dir: Path,
        params_of: Callable[[JobSpec, tuple[PinnedDataset, ...]], Params],
    ) -> None:
        self._node, self._secrets_dir, self._params_of = node, secrets_dir, params_of
        self._threads = StoreThreads("tensorboard", THREADS_PER_PROJECT)

    def close(self) -> None:
        self._threads.close()

    @asynccontextmanager
    async def open(self, state: ClusterState, job: Job, tracker: str) -> AsyncIterator[Sink]:
        """Open the sink for one of a job's trackers. Raises TrackerError if a permission or secret is missing."""
        target = targets_of(job.spec.tracking)[tracker]
        # Omit environment variables: they may hold tokens, and people outside the project can read the tracker.
        params = self._params_of(replace(job.spec, env={}), job.datasets)
        try:
            check_target(state, job.project, tracker, target)
        except PermissionDenied as error:
            raise TrackerError(error.detail) from None
        if isinstance(target, Tensorboard):
            confined = state.accounts.required
            yield TensorboardSink(job, params, target, self._threads, confined=confined)
            return
        secret = self._secret(job.project, target.secret) if target.secret else ""
        username = target.username if isinstance(target, Mlflow) else USERNAME
        server = Server(target.url, destinations(state), username, secret)
        try:
            if isinstance(target, Mlflow):
                yield MlflowSink(job, params, target, server)
            else:
                yield WandbSink(job, params, target, server)
        finally:
            await server.close()

    def _secret(self, project: str, name: str) -> str:
        directory = directory_of(self._secrets_dir, project)
        variables = os.environ if project == DEFAULT_PROJECT else {}
        value = look_up(directory, [name], variables).get(name, "").strip()
        if not value:
            raise TrackerError(why_missing(self._node, project, directory, name))
        if not value.isprintable():
            raise TrackerError(f"the secret {name} of node '{self._node}' must be one line")
        return value
