"""``NodeServices``, the facade through which the HTTP layer uses a node."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from distroml import __version__
from distroml.common.host import open_files
from distroml.common.pacing import paced
from distroml.consensus.raft.types import ChangeNotConfirmed, NotLeader, RaftStatus, VotersUnchanged
from distroml.consensus.state import ClusterState, digest_state
from distroml.errors import Conflict, NotFound, OutcomeUnknown, Unavailable
from distroml.http.auth.authenticator import Authenticator
from distroml.http.auth.browser import BrowserSignIn
from distroml.http.metrics.tally import Tally
from distroml.http.server.addresses import parse_proxies
from distroml.http.server.crowd import fit_to_file_limit
from distroml.http.server.group_waits import GroupWaits
from distroml.http.server.limits import HttpSettings
from distroml.http.services import Counter, JobSummary
from distroml.http.streams.job_events import JobEvents
from distroml.model.commands import AnyCommand, Outcome
from distroml.model.nodes.names import LAUNCHER
from distroml.model.reports import NodeReport
from distroml.node.config.own_name import host_name
from distroml.node.disaster_recovery.backups import NodeBackups
from distroml.node.services.counters import counters_of
from distroml.node.services.history_access import HistoryAccess
from distroml.node.services.history_view import HistoryView
from distroml.node.services.job_files import JobFiles
from distroml.node.services.parts import Parts
from distroml.node.services.summaries import Summaries
from distroml.runtime.coordinator.autoscaling.forecaster import Forecaster
from distroml.runtime.coordinator.monitoring.load_history import LoadHistory
from distroml.runtime.coordinator.monitoring.observations import ObservedNode
from distroml.runtime.coordinator.scheduling.scheduler import Schedule
from distroml.runtime.history.records import StreamKey
from distroml.runtime.storage.blobs.uploads import Uploads


class NodeServices:
    """Implements ``http.services.Services`` over the parts of one node."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self.forecaster = Forecaster(self.state, self.newest_report)
        self._started = time.monotonic()
        self._digesting = asyncio.Lock()
        self._digest = (-1, "")
        self.events = JobEvents(parts.replica.recent_events)
        self.tally = Tally(self.state, self.caught_up)
        view = HistoryView(
            parts.history, parts.replicator.caught_up, self._is_imported, self._is_undone
        )
        self.job_summaries = Summaries(
            state=self.state,
            observations=parts.observations,
            newest=view.newest_in_memory,
            waiting=parts.coordinator.waiting,
            monotonic=time.monotonic,
        )
        self.history = HistoryAccess(
            parts.config.name,
            view,
            parts.links,
            placement=parts.history_placement,
            leader=lambda: parts.raft.leader,
            is_behind=parts.replicator.is_behind,
        )
        self.loads = LoadHistory(time.monotonic)
        self.files = parts.files
        self.archive = parts.archive.reader if parts.archive else None
        self.uploads = Uploads(parts.blobs)
        self.job_files = JobFiles(parts.blobs)
        self.backups = NodeBackups(parts, self.history)
        self.datasets = parts.datasets
        self.inspection = parts.inspection
        node_settings = parts.config.settings
        settings = HttpSettings(
            token_rate_per_s=node_settings.token_rate_limit,
            address_rate_per_s=node_settings.address_rate_limit
            if node_settings.address_rate_limit >= 0
            else None,
            trusted_proxies=parse_proxies(node_settings.trusted_proxies),
            allowed_hosts=parts.config.allowed_hosts,
            certificate=parts.config.certificate,
            oidc=parts.config.oidc,
            launcher_host=host_name() if LAUNCHER in os.environ else "",
        )
        self.settings = fit_to_file_limit(settings, open_files.limit())
        self.groups = GroupWaits(parts.replica, self.settings, parts.heartbeats.take)
        self.version = __version__
        verify_jwt = browser_sign_in = None
        if oidc := parts.config.oidc:
            from distroml.http.auth.oidc import OidcVerifier  # PyJWT is an extra

            verifier = OidcVerifier(oidc)
            verify_jwt = verifier.verify
            browser_sign_in = BrowserSignIn(oidc, verifier) if oidc.client_id else None
        self.authenticator = Authenticator(
            self,
            stale_reads_s=node_settings.stale_reads_ms / 1000,
            verify_jwt=verify_jwt,
            browser_sign_in=browser_sign_in,
        )

    @property
    def name(self) -> str:
        return self._parts.config.name

    @property
    def parts(self) -> Parts:
        return self._parts

    def state(self) -> ClusterState:
        return self._parts.replica.state

    async def state_digest(self) -> tuple[int, str]:
        """Return the applied log index and the digest of the state at that index.

        Digests are computed in a thread, one at a time, and the latest is cached.
        """
        async with self._digesting:
            state = self.state()
            if self._digest[0] != state.index:
                self._digest = (state.index, await asyncio.to_thread(digest_state, state, paced))
            return self._digest

    def raft(self) -> RaftStatus:
        return self._parts.raft.status()

    def _is_imported(self, job_id: str) -> bool:
        job = self.state().jobs.get(job_id)
        return job is not None and job.imported

    def _is_undone(self, key: StreamKey) -> bool:
        """Return whether a history stream belongs to a run that a restore has discarded."""
        job = self.state().jobs.get(key.job_id)
        return job is not None and job.run_id != key.run_id

    def observed(self) -> Mapping[str, ObservedNode]:
        return self._parts.observations.view()

    async def gather_reports(self) -> None:
        await self._parts.demand.gather()

    def keep_reports(self) -> None:
        self._parts.demand.keep()

    def summaries(self) -> Mapping[str, JobSummary] | None:
        if self._parts.demand.lacks_reports():
            return self.job_summaries.received
        return self.job_summaries.derived() if self._parts.demand.is_large_run() else None

    def newest_report(self, node: str) -> NodeReport | None:
        return self._parts.observations.report(node)

    def differing(self) -> Mapping[str, int]:
        return self._parts.agreement.comparison.differing

    def waiting(self) -> Mapping[str, str]:
        if self._parts.demand.lacks_reports():
            summaries = self.job_summaries.received.items()
            return {job_id: summary.waits_for for job_id, summary in summaries if summary.waits_for}
        return self._parts.coordinator.waiting()

    def schedule(self) -> Schedule:
        return self._parts.coordinator.schedule()

    async def propose(self, command: AnyCommand, timeout_s: float) -> Outcome:
        return await self._parts.proposer.propose(command, timeout_s)

    async def read_barrier(self, timeout_s: float) -> None:
        try:
            await self._parts.raft.read_index(timeout_s)
        except (NotLeader, TimeoutError):
            raise Unavailable(
                "No leader with a majority could confirm that this read is up to date; try again, "
                "or read with consistency=local."
            ) from None

    async def transfer_leadership(self, target: str | None, timeout_s: float) -> str:
        raft = self._parts.raft
        if target is not None and target not in raft.voters:
            if target in self.state().nodes:
                raise Conflict(
                    f"Node '{target}' does not vote, so it cannot lead; the voters are "
                    f"{', '.join(raft.voters)}.",
                    field="node",
                )
            raise NotFound(f"There is no node '{target}'.", field="node")
        try:
            leader = await raft.transfer_leadership(target, timeout_s)
        except NotLeader:
            raise Unavailable(
                "There is no leader now, so leadership cannot be handed over."
            ) from None
        if leader is None:
            now = f"'{raft.leader}' still leads" if raft.leader else "there is no leader now"
            raise Conflict(f"{_nobody_took_over(target, raft.voters)}; {now}.")
        return leader

    async def change_voters(self, name: str, *, votes: bool, timeout_s: float) -> None:
        try:
            await self._parts.raft.change_voters(name, votes=votes, timeout_s=timeout_s)
        except VotersUnchanged as error:
            raise Conflict(str(error)) from None
        except ChangeNotConfirmed as error:
            raise OutcomeUnknown(
                f"{error} The change is not confirmed; it is safe to retry."
            ) from None

    def doubt(self) -> str:
        return self._parts.raft.failure or self._parts.agreement.doubt

    def caught_up(self) -> bool:
        """Return whether the local state includes everything acknowledged before this node started.

        That holds once the node's own registration is applied. Finding its incarnation number in the state is not
        enough, because a node that lost its directory counts from 1 again.
        """
        return self._parts.proposer.registered

    def ready(self, *, leader_optional: bool = False) -> tuple[bool, str]:
        parts = self._parts
        if parts.stopping():
            return False, "this node is stopping"
        if trouble := parts.raft.trouble or self.doubt():
            return False, trouble
        # A rolling update stops the next voter once this one is ready, so its vote has to count.
        if leader_optional and (awaited := parts.raft.status().awaits):
            return False, awaited
        if parts.raft.leader is None and not (
            leader_optional and self.authenticator.allows_reads()
        ):
            return False, parts.raft.status().awaits or "no leader is known"
        if not self.caught_up():
            return False, "this node has not applied the whole log since it started"
        return True, ""

    def health(self) -> Mapping[str, Any]:
        trouble = self._parts.raft.trouble
        return {
            "incarnation": self._parts.incarnation,
            "uptime_s": round(time.monotonic() - self._started, 1),
            "pid": os.getpid(),
            "raft_healthy": not trouble,
            "raft_reason": trouble,
            "raft_proven": self._parts.raft.status().proven,
            "raft_snapshot_error": self._parts.raft.snapshot_error,
            "warm": self._parts.warm(),
        }

    def counters(self) -> Iterable[Counter]:
        return counters_of(self._parts)


def _nobody_took_over(target: str | None, voters: Sequence[str]) -> str:
    if len(voters) == 1:
        return "There is no other voter"
    if target is None:
        return "No other voter took over (they are down, cut off or far behind)"
    return f"Node '{target}' did not take over (it is down, cut off or far behind)"
