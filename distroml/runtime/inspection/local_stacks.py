"""Collects the stacks of this node's ranks.

The agent queries their processes directly, so this works even if a worker is unresponsive.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from distroml.common.host.process_tree import descendants_of
from distroml.model.jobs.evidence.stacks import Stacks
from distroml.model.reports import WorkerFact
from distroml.runtime.agent.processes.local_worker import LocalWorker
from distroml.runtime.control.masking import Mask
from distroml.runtime.inspection.dumps import fitted, merged, parsed, unanswered
from distroml.runtime.inspection.holdups.standings import Process, standing_of
from distroml.runtime.inspection.packing import with_packed_groups
from distroml.runtime.inspection.probing import Dump, dumps_of, last_dump_of, states_of, why_silent
from distroml.runtime.inspection.wire import TakeStacks

MAX_PROCESSES = 64
"""The most processes to query per rank."""
MAX_RESPONSE_BYTES = 1024 * 1024
MAX_JOBS_AT_ONCE = 4


class LocalStacks:
    """The collector of stack dumps from this node's ranks.

    It has its own thread pool, because the default executor may be blocked on a disk just when a job hangs.

    Args:
        run_dir: returns the directory of a run, by its id.
    """

    def __init__(
        self, workers: Callable[[], Iterable[LocalWorker]], run_dir: Callable[[str], Path]
    ) -> None:
        self._workers, self._run_dir = workers, run_dir
        self._threads = ThreadPoolExecutor(MAX_JOBS_AT_ONCE, thread_name_prefix="stacks")
        self._taking: dict[tuple[str, int], asyncio.Future[Stacks]] = {}

    async def take(self, asked: TakeStacks) -> Stacks:
        """Return the stacks of a generation's local ranks. Concurrent requests for them share one dump."""
        key = asked.job_id, asked.generation
        if key not in self._taking:
            ranks = [
                (local.fact, local.tail.mask)
                for local in self._workers()
                if (local.fact.job_id, local.fact.generation) == (asked.job_id, asked.generation)
                and local.killable
            ]
            loop = asyncio.get_running_loop()
            future = loop.run_in_executor(self._threads, _take, ranks, asked, self._run_dir)
            self._taking[key] = future
            future.add_done_callback(lambda _: self._taking.pop(key))
        return await asyncio.shield(self._taking[key])

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


def _take(
    ranks: Sequence[tuple[WorkerFact, Mask]], request: TakeStacks, run_dir: Callable[[str], Path]
) -> Stacks:
    processes = [_processes(fact, request.is_script) for fact, _ in ranks]
    asked = [pid for pids in processes for pid in pids[:MAX_PROCESSES]]
    states = states_of(asked)  # first, since a dump makes threads compete for the GIL
    dumps = dumps_of(asked, force=request.force)
    parts: list[Stacks] = []
    for (fact, mask), pids in zip(ranks, processes, strict=True):
        seen = [Process(dumps[pid], states[pid]) for pid in pids if pid in dumps]
        if fact.program_end is not None and fact.pid and fact.program_pid:
            last = last_dump_of(run_dir(fact.run_id), fact.rank, fact.pid, fact.program_pid)
            seen = [Process(last)] if last else []
        standing = Stacks(standings=(standing_of(fact, seen),))
        parts += map(mask.within, [*_of_rank(fact, pids, dumps), standing])
    whole = merged(parts)
    return fitted(with_packed_groups(whole) if request.packs_groups else whole, MAX_RESPONSE_BYTES)


def _processes(fact: WorkerFact, is_script: bool) -> list[int]:
    """Return the pids to dump for a rank, parents first.

    The script pid that a worker reports is trusted only if it is a descendant of that worker.
    """
    assert fact.pid is not None
    descendants = descendants_of(fact.pid)
    if not is_script:
        return [fact.pid, *descendants]
    script = fact.program_pid
    return [script, *descendants_of(script)] if script is not None and script in descendants else []


def _of_rank(fact: WorkerFact, pids: Sequence[int], dumps: dict[int, Dump]) -> list[Stacks]:
    rank = fact.rank
    if not pids:
        why = "has finished" if fact.outcome else f"is not running; the rank is {fact.phase}"
        why = "has failed" if fact.program_end else why
        return [unanswered([rank], f"its script {why}")]
    rank_dumps = [dumps[pid] for pid in pids if pid in dumps]
    if not rank_dumps:  # if the script is a shell, its last child is more informative
        return [unanswered([rank], f"its process {why_silent(pids[-1])}")]
    parts = []
    for index, dump in enumerate(rank_dumps):
        if dump.problem:
            which = "a child process" if index else "its process"
            parts.append(unanswered([rank], f"{which} {dump.problem}"))
        else:
            folders = (rank_dumps[0].folder, dump.folder)
            stacks = parsed(
                dump.text, rank, folders=folders, in_child=index > 0, forced=dump.forced
            )
            parts.append(Stacks(stacks=tuple(stacks)))
    if len(pids) > MAX_PROCESSES:
        parts.append(unanswered([rank], f"only its first {MAX_PROCESSES} processes were asked"))
    return parts
