"""The asynchronous client of the HTTP API, built on aiohttp. Its methods are defined in ``calls``.

Any node can serve a request, so a call fails over to the next node when one is unreachable, times out or has no leader
(see ``transport.failover``). A write that is not safe to repeat carries an ``Idempotency-Key`` that stays the same
across retries, so it takes effect once. Methods with a ``key`` parameter accept the caller's own key.

Responses are the API's JSON documents as dictionaries, and errors are raised as the exceptions of ``distroml.errors``.
This module must not import torch.
"""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Sequence
from typing import TYPE_CHECKING, Self, cast

from distroml.client.calls.accounts import AccountCalls
from distroml.client.calls.archive import ArchiveCalls
from distroml.client.calls.backups import BackupCalls
from distroml.client.calls.base import job_path
from distroml.client.calls.checkpoints import CheckpointCalls
from distroml.client.calls.cluster import ClusterCalls
from distroml.client.calls.datasets import DatasetCalls
from distroml.client.calls.doctor import DoctorCalls
from distroml.client.calls.experiments import ExperimentCalls
from distroml.client.calls.inspection import InspectionCalls
from distroml.client.calls.jobs import JobCalls
from distroml.client.calls.logs import LogCalls
from distroml.client.calls.pausing import PausingCalls
from distroml.client.calls.pools import PoolCalls
from distroml.client.calls.projects import ProjectCalls
from distroml.client.calls.queue import QueueCalls
from distroml.client.calls.records import RecordCalls
from distroml.client.calls.run_tables import RunTableCalls
from distroml.client.calls.sign_in import SignInCalls
from distroml.client.calls.storage import StorageCalls
from distroml.client.calls.voters import VoterCalls
from distroml.client.calls.webhooks import WebhookCalls
from distroml.client.calls.worker_groups import WorkerGroupCalls
from distroml.client.transport.session import DEFAULT_TIMEOUT_S, Json, Transport
from distroml.client.transport.target import find_target

if TYPE_CHECKING:
    from distroml.client.types import ChangesMessage, StreamMessage

__all__ = ["AsyncClient", "Json"]


class AsyncClient(
    AccountCalls,
    BackupCalls,
    CheckpointCalls,
    ClusterCalls,
    DatasetCalls,
    DoctorCalls,
    ExperimentCalls,
    InspectionCalls,
    JobCalls,
    LogCalls,
    PausingCalls,
    ProjectCalls,
    QueueCalls,
    PoolCalls,
    StorageCalls,
    RecordCalls,
    RunTableCalls,
    ArchiveCalls,
    SignInCalls,
    VoterCalls,
    WebhookCalls,
    WorkerGroupCalls,
):
    """An asynchronous client for a DistroML cluster that fails over between the nodes in ``urls``.

    Args:
        urls: base URLs, or one comma-separated string; default: ``DISTROML_URL``, the latest login, then http://127.0.0.1:8101.
        timeout_s: the timeout of each call, including all retries.
        token: the bearer token, or "" to send none; default: ``DISTROML_TOKEN``, ``DISTROML_TOKEN_FILE``, then the
            token that ``distroml login`` saved.
        ca_file: the CA certificate for verifying the nodes; default: ``DISTROML_CA_FILE``, the saved login's, then
            the system's.
        allow_http: allow sending the token to other machines without TLS.

    Raises (all methods):
        Unavailable: no node responded in time; names all URLs tried. OutcomeUnknown where a write may have happened.
        DistroMLError: the subclass for the problem document that a node responded with.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        allow_http: bool = False,
    ) -> None:
        target = find_target(urls, token=token, ca_file=ca_file, allow_http=allow_http)
        self._transport = Transport(target, timeout_s)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def urls(self) -> tuple[str, ...]:
        """The base URLs of the nodes that this client may contact."""
        return self._transport.urls

    @property
    def preferred_url(self) -> str:
        """The URL that the next request tries first, which is the last one that responded."""
        return self._transport.preferred_url

    async def close(self) -> None:
        """Close all connections."""
        await self._transport.close()

    def stream(
        self, job_id: str, cursor: str | None = None, *, types: Sequence[str] = ()
    ) -> AsyncGenerator[StreamMessage, None]:
        """Stream a job's events up to its ``end`` event, resuming on another node if one fails.

        Args:
            cursor: the cursor of the last event seen, to resume after it. ``now`` yields the current state and then
                only new events; None yields all retained events.
            types: any of metric, state, log, checkpoint and resource; default: all. ``end`` is always sent.

        Raises:
            Unavailable: no node could be reached for ``timeout_s``.
        """
        return self._transport.stream(job_path(job_id), cursor, types)

    def stream_changes(self) -> AsyncGenerator[ChangesMessage, None]:
        """Stream notifications of which jobs have changed, indefinitely.

        If a message's ``complete`` is false, any job may have changed, so list the jobs again.
        """
        changes = self._transport.stream("/api/jobs", None, ())
        return cast("AsyncGenerator[ChangesMessage, None]", changes)

    def stream_logs(
        self, job_id: str, cursor: str | None = None
    ) -> AsyncGenerator[StreamMessage, None]:
        """Stream a job's ``log`` events and its ``end`` event. See ``stream`` for ``cursor``."""
        return self._transport.stream(job_path(job_id, "logs"), cursor, ())
