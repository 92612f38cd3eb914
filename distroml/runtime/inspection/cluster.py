"""Routes stack dump and ``distroml exec`` requests to the nodes that run a job's ranks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.errors import Conflict, DistroMLError, NotFound
from distroml.model import GONE, FailureKind, Job, NodeStatus
from distroml.model.commands import MAX_ENTRY_BYTES, FailGeneration, FinishRun
from distroml.model.jobs.evidence.stacks import Stacks
from distroml.model.levels import Feature
from distroml.runtime.agent.processes.local_worker import LocalWorker
from distroml.runtime.coordinator.decisions import Decision
from distroml.runtime.coordinator.monitoring.hangs.pauses import Sight
from distroml.runtime.inspection import wire
from distroml.runtime.inspection.dumps import fitted, merged, unanswered
from distroml.runtime.inspection.exchange import Exchange, Links
from distroml.runtime.inspection.glances import Glances, glance_of
from distroml.runtime.inspection.holdups.amending import amended, may_be_hang, reconsidered
from distroml.runtime.inspection.holdups.finding import all_wait, holdup_in, odd_first
from distroml.runtime.inspection.local_stacks import LocalStacks
from distroml.runtime.inspection.packing import (
    packed_stacks,
    unpacked_stacks,
    with_packed_groups,
    with_plain_groups,
)
from distroml.runtime.inspection.sessions import START_S, Sessions

STACKS_S = 3.0
"""The timeout for a node to return its stack dumps."""
HANG_STACKS_S = 1.5
"""The shorter timeout for stack dumps that delay the recovery from a hang."""
PER_NODE_S = 0.002
"""What each node adds to these timeouts, since one process reads all answers."""
MAX_STACKS_BYTES = 4 * 1024 * 1024
MAX_INCIDENT_BYTES = 16 * 1024
"""The size limit of an incident's stack dumps, which are stored in the replicated state."""
ENTRY_MARGIN_BYTES = 1024
TRAVEL_S = 1.5
"""The allowance for network latency that is added to the timeout of an exec request."""
_T = TypeVar("_T")


class Inspection:
    """The service that collects stack dumps and runs ``distroml exec`` commands across nodes.

    It implements ``http.services.Inspection``, and also serves requests from other nodes.

    Args:
        relay: returns the leader, through which peers without a direct link are reached.
        control_path: the agent's control socket.
        run_dir: returns the directory of a run, by its id.
    """

    def __init__(
        self,
        node: str,
        links: Links,
        *,
        relay: Callable[[], str | None],
        state: Callable[[], ClusterState],
        workers: Callable[[], Iterable[LocalWorker]],
        control_path: Path,
        run_dir: Callable[[str], Path],
    ) -> None:
        self._state, self._leader, self._glances = state, relay, Glances()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="holdups")
        """The stacks of thousands of ranks take longer to compare than the leader's heartbeats can wait."""
        self._stacks = LocalStacks(workers, run_dir)
        self._sessions = Sessions(node, workers, control_path)
        self._exchange = Exchange(node, links, relay=relay, serve=self._serve)
        self.on_frame = self._exchange.on_frame

    async def start(self) -> None:
        """Listen on the exec socket, or raise ``OSError``. The agent must already be started."""
        await self._sessions.start()

    async def stop(self) -> None:
        self._exchange.close()
        self._stacks.close()
        self._glances.close()
        self._thread.shutdown(wait=False, cancel_futures=True)
        await self._sessions.stop()

    # --- stacks ---

    async def stacks(self, job: Job, *, force: bool = True) -> Stacks:
        """Collect the stacks of all ranks in a job's running generation.

        A rank whose stack is unavailable is listed with the reason.
        """
        whole = await self._collect(job, STACKS_S, force=force)
        shown = await self._aside(lambda: fitted(with_plain_groups(whole), MAX_STACKS_BYTES))
        return replace(shown, holdup=whole.holdup)

    async def glance(self, job: Job, *, force: bool) -> wire.Glance:
        """Return the gist of ``stacks`` from the leader, which asks the ranks once for all who want it at that time.

        Raises:
            Conflict: the ranks have just changed.
            Unavailable: the leader does not respond.
        """
        generation, leader = job.training_generation, self._leader()
        assert generation is not None
        request = wire.TakeGlance(job.job_id, generation.number, force)
        if leader is None or self._state().level < Feature.LARGE_RUNS:
            glance = await self._shared_glance(request)
        else:
            nodes = len({member.node for member in generation.members})
            timeout_s = STACKS_S + TRAVEL_S + 2 * PER_NODE_S * nodes
            glance = await self._exchange.ask(leader, request, wire.Glance, timeout_s)
        return replace(glance, stacks=unpacked_stacks(glance.stacks))

    async def sight(self, job: Job) -> Sight:
        """Return where the ranks of a job stand that may well be healthy, so no dump is forced."""
        assert job.training_generation is not None
        stacks = await self._collect(job, STACKS_S, force=False)
        ranks = [member.rank for member in job.training_generation.members]
        return Sight(stacks=stacks, all_wait=await self._aside(lambda: all_wait(stacks, ranks)))

    async def with_stacks(self, decision: Decision) -> Decision:
        """Return a decision about a hang with the ranks' stacks, and with the blame and the end that these call for.

        No rank is killed before the command is committed, so the dumps show where the ranks hang.
        """
        if not isinstance(decision.action, FailGeneration | FinishRun):
            return decision
        command = await self._with_stacks(decision.action, decision.failure_text)
        if command is decision.action:
            return decision
        command = reconsidered(command, decision.failed) if decision.failed else command
        return replace(decision, action=command, reason=command.reason)

    async def _with_stacks(
        self, command: FailGeneration | FinishRun, failure_text: str
    ) -> FailGeneration | FinishRun:
        state, cause = self._state(), command.cause
        job = state.jobs.get(command.job_id)
        if cause is None or job is None or not job.training_generation:
            return command
        is_attempt = isinstance(command, FailGeneration) and command.attempt is not None
        is_late = is_attempt and cause.kind is FailureKind.START_TIMEOUT
        if not (is_late or may_be_hang(job, command)) or state.level < Feature.HANG_STACKS:
            return command
        # A decision that was made from stacks keeps them.
        stacks = cause.stacks or await self._collect(job, HANG_STACKS_S, force=True)
        if not is_late:
            assert stacks.holdup is not None
            nodes = {member.rank: member.node for member in job.training_generation.members}
            if (with_holdup := amended(job, command, failure_text, stacks.holdup, nodes)) is None:
                return command
            command = with_holdup
        assert command.cause is not None
        command = replace(command, cause=replace(command.cause, stacks=None))
        assert command.cause is not None
        has_holdup = not is_late and state.level >= Feature.CLUES
        stacks = replace(stacks, standings=(), holdup=stacks.holdup if has_holdup else None)
        kept = await self._aside(lambda: _for_incident(stacks, command, state.level))
        return replace(command, cause=replace(command.cause, stacks=kept))

    async def _collect(self, job: Job, timeout_s: float, *, force: bool) -> Stacks:
        """Ask each node of a job's running generation, and return all stacks with their holdup and packed groups."""
        generation = job.training_generation
        assert generation is not None
        is_script = job.spec.script is not None
        request = wire.TakeStacks(
            job.job_id, generation.number, is_script, force, packs_groups=True
        )
        ranks: dict[str, list[int]] = {}
        for member in generation.members:
            ranks.setdefault(member.node, []).append(member.rank)
        timeout_s = round(timeout_s + PER_NODE_S * len(ranks), 1)
        calls = (
            self._stacks_at(node, node_ranks, request, timeout_s)
            for node, node_ranks in ranks.items()
        )
        parts = await asyncio.gather(*calls)
        everyone = [member.rank for member in generation.members]
        return await self._aside(lambda: _concluded(parts, everyone))

    async def _shared_glance(self, request: wire.TakeGlance) -> wire.Glance:
        job = self._state().jobs.get(request.job_id)
        generation = job.training_generation if job else None
        if job is None or generation is None or generation.number != request.generation:
            raise Conflict(f"The ranks of job '{request.job_id}' have just changed; try again.")

        async def take() -> wire.Glance:
            whole = await self._collect(job, STACKS_S, force=request.force)
            return await self._aside(lambda: glance_of(whole))

        return await self._glances.share(request, take)

    async def _aside(self, work: Callable[[], _T]) -> _T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    async def _stacks_at(
        self, node: str, ranks: list[int], request: wire.TakeStacks, timeout_s: float
    ) -> Stacks:
        try:
            stacks = (await self._exchange.ask(node, request, wire.Taken, timeout_s)).stacks
        except DistroMLError as error:
            return unanswered(ranks, error.detail)
        reported = {rank for stack in stacks.stacks for rank in stack.ranks}
        reported |= {rank for failure in stacks.unanswered for rank in failure.ranks}
        if stacks.left_out or not (missing := set(ranks) - reported):
            return stacks
        return merged([stacks, unanswered(missing, f"it has no process on node '{node}'")])

    # --- commands ---

    async def start_exec(self, node: str, request: wire.StartExec) -> None:
        await self._exchange.ask(node, request, wire.Done, START_S + TRAVEL_S)

    async def read_output(self, node: str, request: wire.ReadOutput) -> wire.Output:
        self._check(node)
        return await self._exchange.ask(node, request, wire.Output, wire.POLL_S + TRAVEL_S)

    async def write_input(self, node: str, request: wire.WriteInput) -> wire.Written:
        self._check(node)
        return await self._exchange.ask(node, request, wire.Written, wire.POLL_S + TRAVEL_S)

    async def end_exec(self, node: str, request: wire.EndExec) -> None:
        self._check(node)
        await self._exchange.ask(node, request, wire.Done, TRAVEL_S)

    def _check(self, name: str) -> None:
        """Raise a final error if the command's node is unknown or gone, so clients do not retry."""
        node = self._state().nodes.get(name)
        if node is None:
            raise NotFound("There is no such command.", field="exec_id")
        if node.status in GONE:
            how = "was lost" if node.status is NodeStatus.LOST else "has left"
            raise Conflict(f"Node '{name}' {how}, and the command with it; run it again.")

    async def _serve(self, request: wire.Request) -> wire.Response:
        match request:
            case wire.TakeStacks():
                return wire.Taken(await self._stacks.take(request))
            case wire.TakeGlance():
                return await self._shared_glance(request)
            case wire.StartExec():
                await self._sessions.begin(request)
            case wire.ReadOutput():
                session = self._sessions.find(request.name)
                return await session.read(request.stdout_offset, request.stderr_offset)
            case wire.WriteInput():
                session = self._sessions.find(request.name)
                return await session.write(request.offset, request.data, eof=request.eof)
            case wire.EndExec():
                self._sessions.end(request.name)
        return wire.Done()


def _concluded(parts: Sequence[Stacks], ranks: Sequence[int]) -> Stacks:
    """Merge the nodes' answers, and add the holdup. An older node has not packed its groups."""
    whole = with_packed_groups(merged(parts))
    holdup = holdup_in(whole, ranks)
    return replace(odd_first(whole, holdup), holdup=holdup)


def _for_incident(stacks: Stacks, command: FailGeneration | FinishRun, level: int) -> Stacks:
    """Trim stacks to the room that a command has for them."""
    assert command.cause is not None
    if level >= Feature.LARGE_RUNS:  # a decision may then be much larger than a client's entry
        stacks, room_bytes = packed_stacks(stacks, MAX_INCIDENT_BYTES // 2), MAX_INCIDENT_BYTES
    else:
        room_bytes = MAX_ENTRY_BYTES - ENTRY_MARGIN_BYTES - len(msgspec.msgpack.encode(command))
    return fitted(stacks, min(room_bytes, MAX_INCIDENT_BYTES), command.cause.rank)
