"""A launcher's duties in a multi-host cluster: submitting the job once, maintaining a quorum and leaving safely."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Callable, Sequence, Set
from typing import TYPE_CHECKING, Any, Final, NoReturn

from distroml.errors import DistroMLError, KeyReused, Unauthorized, Unavailable
from distroml.launcher.cluster import Cluster, Ended, LocalHost, RendezvousRestart
from distroml.launcher.console import FAILED_EXIT, say, tell
from distroml.launcher.ranks.successors import are_awaited
from distroml.launcher.rendezvous.knowledge import Quorum
from distroml.launcher.rendezvous.messages import End, Peer, Run, Status
from distroml.launcher.rendezvous.notes import Notes
from distroml.launcher.rendezvous.options import RUN_ID, Options
from distroml.launcher.rendezvous.quorum.census import Census
from distroml.launcher.rendezvous.quorum.revival import shortage, silence
from distroml.launcher.rendezvous.quorum.voters import Change, before_leaving, next_change
from distroml.launcher.rendezvous.roster import named
from distroml.launcher.rendezvous.transport.calls import StatusExchange
from distroml.launcher.rendezvous.transport.pace import Pace
from distroml.launcher.rendezvous.waits import Wait
from distroml.spec import FEW_HOSTS

if TYPE_CHECKING:
    from distroml.client.blocking import Client
    from distroml.client.types import JobView

POLL_S: Final = 0.05
CATCH_UP_S: Final = 3.0
"""Time for the local node to confirm other launchers' reports that the job has finished or voters have left."""
HAND_OVER_S: Final = 5.0
PLACEMENT_S: Final = 600.0
"""The least time for which a job with enough hosts may wait, as it does while a GPU is probed."""
OUTAGE_S: Final = 900.0
"""The least time for which running ranks may wait for a silent host. TCP gives up after about as long."""
LOOK_S: Final = 1.0
"""The longest interval between two looks at the local node's leader, which renew the lease."""
SKEW_S: Final = 0.5
"""The time in which a signal that goes to all hosts has reached the voters, and word of that has come back."""
MAX_HINTS: Final = 8
MAX_AWAITED: Final = 32
_WAITING: Final = ("QUEUED", "RECOVERING")
_AT_WORK: Final = ("CONNECTING", "RESTORING", "TRAINING")
_DROPPED_OUT: Final = ("FAILED", "EXITED", "PARKED")


class Displaced(RendezvousRestart):
    """This host's node cannot stay in its cluster, so the launcher looks for ``run`` with a new node."""

    def __init__(self, why: str, run: Run, *, lost_job: str, hints: Sequence[Peer] = ()) -> None:
        super().__init__(f"{why} This host ends its ranks and returns to the rendezvous.")
        self.run, self.lost_job, self.hints = run, lost_job, hints


class Member(Cluster):
    """One launcher's membership in a multi-host cluster. ``close`` releases the resources in ``held``.

    Args:
        settings_for: returns the settings of this host's node in the cluster of a run.
    """

    def __init__(
        self,
        settings_for: Callable[[Status], dict[str, Any]],
        token: str,
        options: Options,
        calls: StatusExchange,
        notes: Notes,
        held: contextlib.ExitStack,
        *,
        shares_output: bool = False,
    ) -> None:
        status = calls.status
        super().__init__(run_id=options.terms[RUN_ID], settings=settings_for(status), token=token)
        self._name, self._settings_for = status.peer.name, settings_for
        self._options, self._calls, self._notes, self._held = options, calls, notes, held
        self._shares_output = shares_output
        self._node_run = status.run
        """The run whose cluster the local node belongs to."""
        if (run := status.run) is not None:
            self.key, self.rank_counts = run.job_key, range(run.min_workers, run.workers + 1)
        self._census = Census(())
        """The nodes as they were last listed, which may be before the local node lost its leader."""
        self._leader = ""
        self._voters: set[str] = set()
        self._job: JobView | None = None
        """The job as the local node last showed it."""
        self._may_fail = 0
        self._working: Set[str] = frozenset()
        """The nodes that have ranks in the job's current generation."""
        self._hosts: Set[str] = frozenset()
        """The nodes that are alive, vote or have ranks."""
        self._next_look_s = self._next_census_s = 0.0
        self._had_quorum = self._is_spare = self._is_safe = self._is_suspended = False
        self._for_quorum = Wait(options.quorum_timeout_s, "read_timeout")
        self._for_hosts = Wait(options.replacement_timeout_s, "join_timeout")
        self._for_outage = Wait(max(options.join_timeout_s, OUTAGE_S), "join_timeout")
        self._for_placement = Wait(max(options.join_timeout_s, PLACEMENT_S), "join_timeout")
        self._for_node, self._for_leader = Wait(CATCH_UP_S), Wait(CATCH_UP_S)
        self._for_coordinator = Wait(CATCH_UP_S)
        pace = Pace(run.size if run else 0)
        self._for_revival = Wait(pace.expiry_s + 2 * pace.pause_s + CATCH_UP_S)

    def attach(self, local: LocalHost) -> None:
        self._local = local
        self._calls.on_news = local.wake

    def submit(self, client: Client, document: dict[str, Any]) -> str:
        """Return the id of the run's job, submitting the job if it does not exist yet.

        Submission waits until the initial hosts are up, or until ``read_timeout`` has passed. Every voter may submit
        the job. They share an idempotency key, so only one is created, but each attempt is an entry that goes to all hosts.
        """
        run = self._run()
        resources = document.get("resources", {}) | {
            "workers": run.workers,
            "min_workers": run.min_workers,
            "nodes": self._options.most,
            "one_node": False,
        }
        wait = Wait(self._options.quorum_timeout_s, "read_timeout")
        began_s = time.monotonic()
        while True:
            self.check(client, None)
            with contextlib.suppress(Unavailable, Unauthorized, KeyReused):
                if self._leader and (jobs := client.jobs(brief=True)["jobs"]):
                    return min(jobs, key=lambda job: job["created_at"])["job_id"]
                up = sum(name <= run.last_name for name in self._alive())
                what = f"the nodes of all hosts: {up} of {run.hosts} are up"
                is_due = self._leader and (up >= run.hosts or wait.overdue(what))
                if is_due and self._name in self._voters:
                    spec = document | {"resources": resources}
                    return client.submit(spec, key=run.job_key)["job_id"]
            # Hosts that are slow to come up may be short of the CPU that polling takes.
            time.sleep(max(self._look_s / 4, min((time.monotonic() - began_s) / 10, 2 * LOOK_S)))

    def check(self, client: Client, job: JobView | None) -> None:
        """Act on the other launchers' news, maintain the voters, and bound the waits for a quorum and for hosts."""
        if job is not None and job is not self._job:
            self._take(client, job)
        self._check_other_launchers()
        if time.monotonic() < self._next_look_s:
            return
        self._next_look_s = time.monotonic() + self._look_s / (1 if job else 4)
        before = self._census
        self._refresh(client)
        self._check_lease()
        if self._misses_a_host():
            self._local.note_silence()
        self._notes.keep(self._calls.status, self._hints)
        if not self._leader:
            self._wait_for_quorum()
            return
        self._for_quorum.reset()
        self._for_revival.reset()
        if job is not None:
            self._check_hosts(client, job)
            if self._leader == self._name and self._census is not before:
                self._maintain_voters(client)

    def has_other_narrator(self, client: Client) -> bool:
        """Leave the news to the first host that stays. The node is asked anew, since the news may be that host's loss."""
        if not self._shares_output:
            return False
        self._refresh(client, is_urgent=True)
        with self._calls.knowledge() as state:
            return any(name < self._name and not state.is_leaving(name) for name in self._alive())

    def signalled(self, number: signal.Signals) -> None:
        """Let Ctrl-C end the run on all hosts. After any other signal, and on a spare, only this host leaves."""
        if self._is_spare and not self._calls.status.is_short:
            say("this spare leaves, and the run goes on")
        elif number == signal.SIGINT:
            self._calls.interrupt()
        with self._calls.knowledge() as state:
            state.update(is_leaving=True)

    def fail(self, reason: str) -> None:
        self._calls.end(End(FAILED_EXIT, reason))

    def awaits_spares(self, client: Client) -> bool:
        """Ask the local node about the spares. If another host leaves too, the whole run may be ending."""
        generation = self._job["current_generation"] if self._job else None
        if not (generation and self._leader):
            return False
        if not (self._alive() - self._working if self.is_large else generation.get("spares")):
            return False
        if self.is_large:  # the list of all workers is too long for every host to fetch
            time.sleep(SKEW_S)
        self._refresh(client, is_urgent=True)
        alive = self._alive()
        with self._calls.knowledge() as state:
            has_company = any(map(state.is_leaving, self._working - {self._name}))
            is_alone = bool(alive) and not has_company
            staying = {name for name in alive if not state.is_leaving(name)}
        with contextlib.suppress(DistroMLError):
            return is_alone and are_awaited(client.workers()["workers"], self._name, staying)
        return False

    def leave(self, client: Client, job: JobView | None, exit_code: int) -> None:
        """Record that the job has finished or, if leaving early, ensure that the others keep a quorum."""
        if job is not None:
            with self._calls.knowledge() as state:
                state.end(End(exit_code, job["reason"]))
        if not self._calls.status.end:
            self._hand_over(client)

    def close(self) -> None:
        with self._held:
            self._notes.close(self._calls.status)
            if self._calls.status.end:
                self._announce_end()

    def _run(self) -> Run:
        run = self._calls.status.run
        assert run is not None  # it was admitted
        return run

    @property
    def is_large(self) -> bool:
        return max(self._run().size, len(self._census)) > FEW_HOSTS

    @property
    def _look_s(self) -> float:
        return min(2 * Pace(self._calls.status.crowd).pause_s, LOOK_S)

    def _hints(self) -> list[Peer]:
        """Return some members through which the run can be found if its voters are lost."""
        return self._census.after(self._name, MAX_HINTS)

    def _alive(self) -> Set[str]:
        return self._census.alive if self._leader else frozenset()

    def _take(self, client: Client, job: JobView) -> None:
        """Note the job. A new generation may have other hosts, so they are listed again."""
        before, self._job = self._job, job
        is_new = before is None or _stage_of(before) != _stage_of(job)
        if is_new and self.is_large:
            self._refresh(client, is_urgent=True)
        elif not self.is_large:
            self._note_working()
        with self._calls.knowledge() as state:
            state.update(generation=job["generation"], has_ranks=self._name in self._working)

    def _note_working(self) -> None:
        """Find the nodes with ranks. In a large run, the job names only this host's."""
        job = self._job
        if job is None or job["status"] in _WAITING:
            self._working = frozenset()
            return
        named_in_job = {worker["node"] for worker in job["workers"]}
        generation = job["current_generation"]
        is_whole = generation is None or len(job["workers"]) >= generation["world_size"]
        others = frozenset() if is_whole else self._census.with_ranks - {self._name}
        self._working = named_in_job | others

    def _may_restart(self) -> bool:
        limit = self._options.max_restarts
        return limit is None or (self._job["restarts"] if self._job else 0) < limit

    def _refresh(self, client: Client, *, is_urgent: bool = False) -> None:
        """Query the local node for its voters, and update the status that other launchers receive.

        The list of nodes grows with the run, so it is fetched only at the pace of the calls, unless ``is_urgent``.
        """
        had_leader, census, asked_s = self._leader, self._census, time.monotonic()
        self._leader, self._voters = "", set()
        with contextlib.suppress(DistroMLError):
            listed = client.voters()
            voters, self._may_fail = listed["voters"], listed["may_fail"]
            self._voters = {voter["name"] for voter in voters}
            if leader := next((voter["name"] for voter in voters if voter["leads"]), ""):
                if is_urgent or leader != had_leader or asked_s >= self._next_census_s:
                    self._census = Census(client.nodes(brief=self.is_large)["nodes"])
                    pause_s = Pace(self._calls.status.crowd).pause_s
                    self._next_census_s = asked_s + pause_s * (2 if self._job else 0.5)
                self._leader, self._had_quorum = leader, True
        if is_urgent or self._census is not census:
            self._note_working()
            self._hosts = self._census.alive | self._working | self._voters
        quorum = Quorum(self._hosts, self._census) if self._leader else None
        with self._calls.knowledge() as state:
            # The answer of a node that is about to be replaced says nothing about the new cluster.
            if self._had_quorum and state.status.is_in(self._node_run):
                state.observe(self._voters, quorum, asked_s)

    def _maintain_voters(self, client: Client) -> None:
        with self._calls.knowledge() as state:
            if any(map(state.is_leaving, self._alive())):
                return  # that host hands its vote over, and must not get it back
        alive, endpoint = self._census.locations, self._run().endpoint
        if change := next_change(self._voters, alive, self._working, endpoint, self._name):
            _apply(client, change)
            self._next_census_s = 0.0

    def _check_other_launchers(self) -> None:
        with self._calls.knowledge() as state:
            status, error = state.status, state.error
            is_majority_gone, gone = state.is_majority_gone, state.gone
        end, run = status.end, self._run()
        if end and end.successor:
            is_same_job = end.successor.job_key == run.job_key and status.generation is not None
            raise Displaced(end.reason, end.successor, lost_job=run.job_key if is_same_job else "")
        if end and end.is_interrupt:
            raise Ended(end.exit_code, end.reason, signal.SIGINT)
        if error:
            raise Ended(FAILED_EXIT, error, signal.SIGKILL)
        if not status.is_in(self._node_run):
            self._follow_revival(status)
        if not (end or (is_majority_gone and self._job is None)):
            self._for_node.reset()
        elif self._for_node.overdue("this host's node"):
            if end:
                raise Ended(end.exit_code, end.reason)
            self._displace(f"The run has lost its quorum with {named(gone)}.")

    def _follow_revival(self, status: Status) -> None:
        assert status.run is not None
        heir = status.run.founders[0].host
        say(f"the run has lost its quorum, and goes on from the state on {heir}")
        self._node_run, self._leader = status.run, ""
        self._local.restart_node(self._settings_for(status))
        for wait in (self._for_quorum, self._for_hosts, self._for_outage, self._for_revival):
            wait.reset()

    def _check_lease(self) -> None:
        """Suspend this host's ranks before the others replace them, and resume them if they are still needed."""
        with self._calls.knowledge() as state:
            must_suspend = state.may_be_replaced(time.monotonic()) and self._may_restart()
        is_replaced = bool(self._working) and self._name not in self._working
        if must_suspend and not self._is_suspended and self._name in self._working:
            say("this host is cut off, and suspends its ranks because the others may replace them")
            self._is_suspended = True
        elif not must_suspend and not is_replaced:
            self._is_suspended = False
        self._local.suspend_ranks(self._is_suspended)

    def _misses_a_host(self) -> bool:
        """Return whether a host with ranks has been silent for longer than an election takes."""
        if not self._leader:
            return bool(self._for_leader.overdue("a leader", quietly=True))
        self._for_leader.reset()
        return not self._census.silent.isdisjoint(self._working)

    def _wait_for_quorum(self) -> None:
        with self._calls.knowledge() as state:
            what, gone, is_majority_gone = state.waits_for, state.gone, state.is_majority_gone
            is_left_out = state.others_have_quorum(time.monotonic())
        if self._job is None or is_left_out:
            is_founder = self._calls.status.peer in self._run().founders
            self._wait_for_node(lacks_founder=bool(gone) and is_founder)
            return
        self._for_quorum.reset()
        own = [worker for worker in self._job["workers"] if worker["node"] == self._name]
        is_over = is_majority_gone or any(worker["phase"] in _DROPPED_OUT for worker in own)
        if is_over and not self._may_restart() and self._for_revival.overdue(what, quietly=True):
            raise Ended(FAILED_EXIT, self._no_restart("a host"))
        if why := self._wait_for_hosts(what, are_gone=is_majority_gone):
            raise Ended(FAILED_EXIT, why)

    def _no_restart(self, lost: str) -> str:
        limit = self._options.max_restarts
        return f"The run has lost {lost}, and --max-restarts {limit} allows no further restart."

    def _wait_for_hosts(self, what: str, *, are_gone: bool = False) -> str:
        """Return the reason to give up on missing hosts, if it is time.

        As under torchrun, a short ``join_timeout`` does not end ranks that are willing to outwait an outage.
        """
        alive = self._alive()
        workers = self._job["workers"] if self._job and self._working else []
        phases = (w["phase"] for w in workers if w["node"] in alive or w["node"] == self._name)
        # A spare of a large run sees no rank, and leaves the decision to the hosts that do.
        ranks_wait = any(phase in _AT_WORK for phase in phases) or bool(
            self._working and not workers
        )
        is_patient = ranks_wait and not (are_gone or self._is_suspended)
        # With enough other hosts, the coordinator is about to go on without the silent ones.
        is_passing = len(alive) >= self._options.fewest and self._may_restart()
        after_join_timeout = self._for_hosts.overdue(what, quietly=is_patient or is_passing)
        after_outage = self._for_outage.overdue(what, quietly=is_passing or not is_patient)
        return after_outage if is_patient else after_join_timeout

    def _wait_for_node(self, *, lacks_founder: bool) -> None:
        """Wait for this host's node to reach a cluster that is new, or that has a quorum without it."""
        voters = named([f"{voter.host} at {voter.link}" for voter in self._run().voters])
        if not (why := self._for_quorum.overdue(f"a quorum of {voters}")):
            return
        if self._had_quorum or lacks_founder:
            self._displace(why)
        raise Unavailable(
            f"{why} The hosts must reach each other on all TCP ports; --local-addr chooses a host's address."
        )

    def _displace(self, why: str) -> NoReturn:
        run = self._run()
        lost_job = run.job_key if self._job else self._calls.status.lost_job
        raise Displaced(why, run, lost_job=lost_job, hints=self._hints())

    def _check_hosts(self, client: Client, job: JobView) -> None:
        if missing := self._missing_hosts(job):
            self._for_placement.reset()
            why = self._futility() or self._wait_for_hosts(missing)
        elif job["status"] in _WAITING:
            self._stop_awaiting_hosts()
            why = self._for_placement.overdue(
                f"the job to be placed: {job['reason']}", quietly=True
            )
        else:
            self._stop_awaiting_hosts()
            self._for_placement.reset()
            self._announce_role(client, job)
            return
        if why:
            with self._calls.knowledge() as state:
                state.end(End(FAILED_EXIT, why))
            raise Ended(FAILED_EXIT, why)

    def _stop_awaiting_hosts(self) -> None:
        for wait in (self._for_hosts, self._for_outage, self._for_coordinator):
            wait.reset()
        with self._calls.knowledge() as state:
            state.awaited = ()

    def _missing_hosts(self, job: JobView) -> str:
        """Describe the hosts without which the job cannot train, or return an empty string."""
        alive = self._alive()
        if silent := sorted(self._working - alive):
            with self._calls.knowledge() as state:
                hosts = [state.host_of(name) for name in silent]
            return silence(hosts, may_restart=self._may_restart())
        is_short = job["status"] in _WAITING and len(alive) < self._options.fewest
        return shortage(len(alive), self._options) if is_short else ""

    def _futility(self) -> str:
        """Return why the wait for silent hosts is in vain, if no restart is left and one of them has exited.

        A leader that was elected or revived later has not seen their connections close, and takes them for cut off.
        """
        if self._may_restart() or self._leader != self._name:
            return ""
        silent = self._working - self._alive()
        with self._calls.knowledge() as state:
            state.awaited = [peer for peer in self._census.peers if peer.name in silent][:MAX_AWAITED]  # fmt: skip
            gone = [state.host_of(name) for name in sorted(silent) if state.has_left(name)]
        # The coordinator's own verdict tells more, if it comes.
        is_certain = gone and self._for_coordinator.overdue("the coordinator", quietly=True)
        return self._no_restart(named(gone)) if is_certain else ""

    def _announce_role(self, client: Client, job: JobView) -> None:
        if job["status"] != "RUNNING" or not self._working:
            return
        is_spare = self._name not in self._working
        if is_spare and not self._is_spare:
            may_grow = len(self._working) < self._options.most
            when = "the run grows, or " * may_grow
            say(f"this host is a spare: it gets ranks when {when}another is lost")
        alive = self._alive()
        has_reserve = self._census.has_equal_hosts and len(alive) > self._options.fewest
        run = self._run()
        # Launchers learn each other's addresses through the first voters, and need them once these are lost.
        can_lose_voter = self._may_fail > 0 and len(run.voters) == run.voter_count
        is_safe = has_reserve and can_lose_voter and self._may_restart()
        if is_safe and not self._is_safe:
            text = f"{len(alive)} hosts take part, and the run can lose any one host"
            tell([text], is_repetition=self.has_other_narrator(client))
        self._is_spare, self._is_safe = is_spare, is_safe

    def _announce_end(self) -> None:
        """Wait, up to ``close_timeout``, until the launchers that rely on this one know that the run has finished."""
        wait = Wait(self._options.close_timeout_s, "close_timeout")
        while True:
            with self._calls.knowledge() as state:
                hosts = [state.host_of(name) for name in state.uninformed(time.monotonic())]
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
            self._refresh(client, is_urgent=True)
            with self._calls.knowledge() as state:
                if state.is_majority_gone:
                    return
            if self._leader:
                if not (change := before_leaving(self._voters, self._alive(), self._name)):
                    return
                _apply(client, change)
            time.sleep(POLL_S)


def _stage_of(job: JobView) -> tuple[int, str]:
    return job["generation"], job["status"]


def _apply(client: Client, change: Change | None) -> None:
    """Apply a voter change, ignoring errors, since the next check of the cluster retries it."""
    if change is not None:
        with contextlib.suppress(DistroMLError):
            (client.add_voter if change.votes else client.remove_voter)(change.node)
