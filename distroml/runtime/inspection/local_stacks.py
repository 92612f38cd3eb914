"""The stacks of the ranks on this node. The agent asks their processes itself, so no worker has to be well for it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

from distroml.common.host.process_tree import descendants_of
from distroml.model.jobs.stacks import Stacks
from distroml.model.reports import WorkerFact
from distroml.runtime.agent.processes.local_worker import LocalWorker
from distroml.runtime.control.masking import Mask
from distroml.runtime.inspection.dumps import fitted, merged, parsed, unanswered
from distroml.runtime.inspection.probing import Dump, dumps_of, why_silent
from distroml.runtime.inspection.wire import TakeStacks

MAX_PROCESSES = 64
"""Of one rank."""
MAX_RESPONSE_BYTES = 1024 * 1024
MAX_JOBS_AT_ONCE = 4


class LocalStacks:
    """Takes them in threads of its own: those of the event loop may all wait for a disk just when a job hangs."""

    def __init__(self, workers: Callable[[], Iterable[LocalWorker]]) -> None:
        self._workers = workers
        self._threads = ThreadPoolExecutor(MAX_JOBS_AT_ONCE, thread_name_prefix="stacks")
        self._taking: dict[TakeStacks, asyncio.Future[Stacks]] = {}

    async def take(self, asked: TakeStacks) -> Stacks:
        """Concurrent requests share one response."""
        if asked not in self._taking:
            ranks = [
                (local.fact, local.tail.mask)
                for local in self._workers()
                if (local.fact.job_id, local.fact.generation) == (asked.job_id, asked.generation)
                and local.killable
            ]
            loop = asyncio.get_running_loop()
            taking = loop.run_in_executor(self._threads, _take, ranks, asked.is_script)
            self._taking[asked] = taking
            taking.add_done_callback(lambda _: self._taking.pop(asked))
        return await asyncio.shield(self._taking[asked])

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


def _take(ranks: Sequence[tuple[WorkerFact, Mask]], is_script: bool) -> Stacks:
    processes = [_processes(fact, is_script) for fact, _ in ranks]
    dumps = dumps_of([pid for pids in processes for pid in pids[:MAX_PROCESSES]])
    parts = [
        mask.within(part)
        for (fact, mask), pids in zip(ranks, processes, strict=True)
        for part in _of_rank(fact, pids, dumps)
    ]
    return fitted(merged(parts), MAX_RESPONSE_BYTES)


def _processes(fact: WorkerFact, is_script: bool) -> list[int]:
    """Parents first. A worker's report about its script counts only for a process of its own."""
    assert fact.pid is not None
    below = descendants_of(fact.pid)
    if not is_script:
        return [fact.pid, *below]
    script = fact.program_pid
    return [script, *descendants_of(script)] if script is not None and script in below else []


def _of_rank(fact: WorkerFact, pids: Sequence[int], dumps: dict[int, Dump]) -> list[Stacks]:
    rank = fact.rank
    if not pids:
        why = "has finished" if fact.outcome else f"is not running; the rank is {fact.phase}"
        return [unanswered([rank], f"its script {why}")]
    asked = [dumps[pid] for pid in pids if pid in dumps]
    if not asked:  # of a shell, what it has started last says more
        return [unanswered([rank], f"its process {why_silent(pids[-1])}")]
    parts = []
    for place, dump in enumerate(asked):
        if dump.problem:
            which = "a child process" if place else "its process"
            parts.append(unanswered([rank], f"{which} {dump.problem}"))
        else:
            folders = (asked[0].folder, dump.folder)
            found = parsed(dump.text, rank, folders=folders, in_child=place > 0, forced=dump.forced)
            parts.append(Stacks(stacks=tuple(found)))
    if len(pids) > MAX_PROCESSES:
        parts.append(unanswered([rank], f"only its first {MAX_PROCESSES} processes were asked"))
    return parts
