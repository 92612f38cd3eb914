"""A launcher's duties in a multi-host cluster: submitting the job once, maintaining a quorum and leaving safely."""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING, Any, Final, NoReturn

from distroml.errors import DistroMLError, KeyReused, Unauthorized, Unavailable
from distroml.launcher.cluster import Cluster, Ended, RendezvousRestart
from distroml.launcher.console import FAILED_EXIT, say
from distroml.launcher.rendezvous.calls import StatusExchange
from distroml.launcher.rendezvous.gathering import named
from distroml.launcher.rendezvous.messages import End, Run
from distroml.launcher.rendezvous.network import gloo_variables
from distroml.launcher.rendezvous.notes import VoterCache
from distroml.launcher.rendezvous.options import RUN_ID, Options
from distroml.launcher.rendezvous.voters import Change, before_leaving, next_change
from distroml.launcher.rendezvous.waits import Wait
from distroml.runtime.script.inside.line import ENDPOINT_PORT

if TYPE_CHECKING:
    from distroml.client.blocking import Client
    from distroml.client.types import JobView, NodeView

POLL_S: Final = 0.05
CATCH_UP_S: Final = 3.0
"""Time for the local node to confirm other launchers' reports that the job has finished or voters have left."""
HAND_OVER_S: Final = 5.0


class QuorumLost(RendezvousRestart):
    """This host cannot reach a majority of the voters of ``run``."""

    def __init__(self, why: str, run: Run, *, had_job: bool) -> None:
        super().__init__(f"{why} This host ends its ranks and returns to the rendezvous.")
        self.run, self.had_job = run, had_job


class Member(Cluster):
    """One launcher's membership in a multi-host cluster. ``close`` releases the resources in ``held``."""

    def __init__(
        self,
        settings: dict[str, Any],
        token: str,
        options: Options,
        calls: StatusExchange,
        note: VoterCache,
        held: contextlib.ExitStack,
    ) -> None:
        super().__init__(run_id=options.terms[RUN_ID], settings=settings, token=token)
        self._name: str = settings["name"]
        self._options, self._calls, self._note, self._held = options, calls, note, held
        self._nodes: list[NodeView] = []
        """The cluster's nodes, or an empty list while the local node has no leader."""
        self._voters: set[str] = set()
        self._may_fail = 0
        self._next_look_s = 0.0
        self._had_quorum = self._is_spare = self._is_safe = False
        with calls.knowledge() as state:
            self._had_job = state.status.has_lost_run
            address = state.status.peer.address
        self.variables = gloo_variables(address)
        if options.node_rank is not None:
            self.variables[ENDPOINT_PORT] = str(options.endpoint.port)
        self._for_quorum = Wait(options.quorum_timeout_s, "read_timeout")
        self._for_hosts = Wait(options.join_timeout_s, "join_timeout")
        self._for_node = Wait(CATCH_UP_S)

    def submit(self, client: Client, document: dict[str, Any]) -> str:
        """Return the id of the run's job, submitting the job if it does not exist yet.

        Submission waits until the initial hosts are up, or until ``read_timeout`` has passed. Every launcher may submit
        the job. They share an idempotency key, so only one is created.
        """
        run = self._run()
        resources = document.get("resources", {}) | {
            "workers": run.workers,
            "min_workers": run.min_workers,
            "nodes": self._options.most,
            "one_node": False,
        }
        wait = Wait(self._options.quorum_timeout_s, "read_timeout")
        while True:
            self.check(client, None)
            with contextlib.suppress(Unavailable, Unauthorized, KeyReused):
                if self._nodes and (jobs := client.jobs()["jobs"]):
                    return min(jobs, key=lambda job: job["created_at"])["job_id"]
                up = sum(name <= run.last_name for name in self._alive())
                what = f"the nodes of all hosts: {up} of {run.hosts} are up"
                if self._nodes and (up >= run.hosts or wait.overdue(what)):
                    spec = document | {"resources": resources}
                    return client.submit(spec, key=run.cluster_id)["job_id"]
            time.sleep(self._options.pause_s / 2)

    def check(self, client: Client, job: JobView | None) -> None:
        """Maintain the set of voters, and enforce the timeouts for a missing quorum and missing hosts."""
        self._had_job |= job is not None
        if time.monotonic() < self._next_look_s:
            return
        self._next_look_s = time.monotonic() + self._options.pause_s * (2 if job else 0.5)
        self._refresh(client)
        self._check_other_launchers()
        if not self._nodes:
            self._wait_for_quorum()
            return
        self._for_quorum.reset()
        self._note.keep(self._run())
        if job is not None:
            self._check_hosts(job)
            if any(node["leader"] and node["self"] for node in self._nodes):
                _apply(client, next_change(self._voters, self._alive(), self._name))

    def leave(self, client: Client, job: JobView | None, exit_code: int) -> None:
        """Notify the other launchers that the job has finished or, if leaving early, ensure that they keep a quorum."""
        with self._calls.knowledge() as state:
            if job is not None:
                state.end(End(exit_code, job["reason"]))
            has_ended = state.status.end is not None
        if has_ended:
            self._announce_end()
        else:
            self._hand_over(client)

    def close(self) -> None:
        self._held.close()

    def _run(self) -> Run:
        with self._calls.knowledge() as state:
            assert state.status.run is not None  # it was admitted
            return state.status.run

    def _alive(self) -> set[str]:
        return {node["name"] for node in self._nodes if node["status"] in ("ALIVE", "DRAINING")}

    def _refresh(self, client: Client) -> None:
        """Query the local node for voters and nodes, and update the status that other launchers receive."""
        self._nodes = []
        with contextlib.suppress(DistroMLError):
            listed = client.voters()
            voters, self._may_fail = listed["voters"], listed["may_fail"]
            if any(voter["leads"] for voter in voters):
                self._voters = {voter["name"] for voter in voters}
                self._nodes, self._had_quorum = client.nodes()["nodes"], True
        if self._had_quorum:
            with self._calls.knowledge() as state:
                state.observe(self._voters if self._nodes else None, time.monotonic())

    def _check_other_launchers(self) -> None:
        with self._calls.knowledge() as state:
            end, is_majority_gone, gone = state.status.end, state.is_majority_gone, state.gone
        if not (end or is_majority_gone):
            self._for_node.reset()
        elif self._for_node.overdue("this host's node"):
            if end:
                self._announce_end()
                raise Ended(end.exit_code, end.reason)
            why = f"The run has lost its quorum with {named(gone)}."
            self._give_up_cluster(why)

    def _wait_for_quorum(self) -> None:
        run = self._run()
        voters = named([f"{voter.host} at {voter.link}" for voter in run.voters])
        if not (why := self._for_quorum.overdue(f"a quorum of {voters}")):
            return
        with self._calls.knowledge() as state:
            lacks_founder = bool(state.gone) and state.status.peer in run.founders
        if self._had_quorum or lacks_founder:
            self._give_up_cluster(why)
        raise Unavailable(
            f"{why} The hosts must reach each other on all TCP ports; --local-addr chooses a host's address."
        )

    def _give_up_cluster(self, why: str) -> NoReturn:
        if self._had_job and not self._options.may_restart:
            raise Unavailable(f"{why} With --max-restarts 0 it does not begin again.")
        raise QuorumLost(why, self._run(), had_job=self._had_job)

    def _check_hosts(self, job: JobView) -> None:
        if job["status"] not in ("QUEUED", "RECOVERING"):
            self._for_hosts.reset()
            self._announce_role(job)
            return
        alive, fewest = len(self._alive()), self._options.fewest
        what = f"the job to be placed: {job['reason']}"
        if alive < fewest:
            what = f"another host: {alive} of the {fewest} needed are left, and there is no spare"
        if why := self._for_hosts.overdue(what, quietly=alive >= fewest):
            with self._calls.knowledge() as state:
                state.end(End(FAILED_EXIT, why))
            self._announce_end()
            raise Ended(FAILED_EXIT, why)

    def _announce_role(self, job: JobView) -> None:
        if job["status"] != "RUNNING" or not job["workers"]:
            return
        is_spare = all(worker["node"] != self._name for worker in job["workers"])
        if is_spare and not self._is_spare:
            say("this host is a spare: it gets ranks when another is lost")
        alive = self._alive()
        same_slots = len({node["slots"] for node in self._nodes if node["name"] in alive}) == 1
        has_reserve = same_slots and len(alive) > self._options.fewest
        run = self._run()
        # Launchers learn each other's addresses through the first voters, and need them once these are lost.
        can_lose_voter = self._may_fail > 0 and len(run.voters) == run.voter_count
        is_safe = has_reserve and can_lose_voter and self._options.may_restart
        if is_safe and not self._is_safe:
            say(f"{len(alive)} hosts take part, and the run can lose any one host")
        self._is_spare, self._is_safe = is_spare, is_safe

    def _announce_end(self) -> None:
        """Wait, up to ``close_timeout``, until the launchers that rely on this one know that the run has finished."""
        self._note.remove()
        wait = Wait(self._options.close_timeout_s, "close_timeout")
        while True:
            with self._calls.knowledge() as state:
                hosts = [state.peer(name).host for name in state.uninformed(time.monotonic())]
            if not hosts and self._calls.has_told_end.is_set():
                return
            if why := wait.overdue(f"{named(hosts) or 'the rendezvous'} to learn of the job's end"):
                say(why)
                return
            time.sleep(POLL_S)

    def _hand_over(self, client: Client) -> None:
        """Change the voters so that the other hosts keep a quorum after this one leaves."""
        deadline_s = time.monotonic() + HAND_OVER_S
        while self._had_quorum and time.monotonic() < deadline_s:
            self._refresh(client)
            with self._calls.knowledge() as state:
                if state.is_majority_gone:
                    return
            if self._nodes:
                if not (change := before_leaving(self._voters, self._alive(), self._name)):
                    return
                _apply(client, change)
            time.sleep(POLL_S)


def _apply(client: Client, change: Change | None) -> None:
    """Apply a voter change, ignoring errors, since the next check of the cluster retries it."""
    if change is not None:
        with contextlib.suppress(DistroMLError):
            (client.add_voter if change.votes else client.remove_voter)(change.node)
