"""Folders of several nodes in one process: the real log, agents' service and files, and scripts that do as they are told."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from distroml.errors import FilesLost, StoreError, Unavailable
from distroml.model import Job, JobStatus
from distroml.model.commands import AnyCommand, FinishRun, Outcome, decode_entry, encode_entry
from distroml.model.commands import Entry as LogEntry
from distroml.model.trees import SET_ASIDE, Entry, Tree, tree_of
from distroml.runtime.agent.assignment import SupervisorSettings, next_join, worker_plan
from distroml.runtime.control.messages import Arrive, Released
from distroml.runtime.control.worker_side.barriers import WorkerBarriers
from distroml.runtime.control.worker_side.file_requests import Supply
from distroml.runtime.script.inside import injected as inside
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from distroml.runtime.workspace.workdir.backup.ledger import Ledger, load
from distroml.runtime.workspace.workdir.layout import RunDirectory
from distroml.runtime.workspace.workdir.merge import as_listed
from distroml.runtime.workspace.workdir.restoring import Restart
from distroml.runtime.workspace.workdir.service import FolderService
from distroml.runtime.workspace.workdir.working import Folder
from tests.builders import Log, fail, form, members, node, submit

LIMIT_S = 60.0
SCRIPT = """
import importlib, mmap, os, queue, shutil, sys, threading, time, types
sys.modules["inside"] = inside = types.ModuleType("inside")
inside.__path__ = [sys.argv[1]]
boundaries = importlib.import_module("inside.workdir.boundaries").Boundaries(sys.argv[2])
step, saved, in_place, keep = boundaries.pass_one, boundaries.declare, boundaries.watch_saves, boundaries.keep
left_open = []
def begin(path, text, mode="w"):
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    left_open.append(file := open(path, mode))
    file.write(text)
    file.flush()
def write(path, text, mode="w"):
    begin(path, text, mode)
    left_open.pop().close()
def forever(save, pause_s):
    def loop():
        for number in range(1, 10**9):
            save(number)
            time.sleep(pause_s)
    threading.Thread(target=loop, daemon=True).start()
for line in sys.stdin:
    exec(line)
    print(flush=True)
"""


def until(holds: Callable[[], object], awaited: str) -> None:
    ends_s = time.monotonic() + LIMIT_S
    while not holds():
        assert time.monotonic() < ends_s, f"waited in vain for {awaited}"
        time.sleep(0.01)


def bounded() -> Callable[[], None]:
    """A ``check`` that ends what hangs."""
    ends_s = time.monotonic() + LIMIT_S

    def check() -> None:
        assert time.monotonic() < ends_s, "it hangs"

    return check


class Copies:
    """A stand-in for one node's blob replication, in which ``durable`` represents all other nodes."""

    def __init__(self, own: BlobDirectory, durable: BlobDirectory) -> None:
        self.own, self._durable = own, durable
        self.cut_off = False
        self.shortfall = ""
        self.hangs = False

    async def read_tree(self, name: str, job: Job) -> Tree:
        return self._durable.read_tree(name)

    async def bring(self, name: str, job: Job, without=()) -> None:
        for blob in (name, *self._durable.read_tree(name).without(without).blobs):
            if not self._durable.has(blob):
                raise FilesLost("no copy is left")
            if not self.own.has(blob):
                self.own.put_file(self._durable.path(blob))

    def lease(self, name: str) -> None:
        """Nothing is collected here."""

    async def spread(self, name: str, job: Job) -> str:
        while self.hangs:  # noqa: ASYNC110 (another thread ends it)
            await asyncio.sleep(0.01)
        if self.cut_off:
            raise StoreError("the store does not answer")
        for blob in (*self.own.read_tree(name).blobs, name):
            if not self._durable.has(blob):
                self._durable.put_bytes(b"".join(self.own.chunks(blob)))
        return self.shortfall


class Rank:
    """A worker, which is also its own link, and its script."""

    def __init__(self, world: World, name: str, rank: int) -> None:
        job, home = world.log.job(world.job_id), world.root / name
        settings = SupervisorSettings(
            node=name, incarnation=1, host="", data_dir=home, store_dir=home
        )
        self.join = next_join(job, rank)
        self.plan = worker_plan(job, rank, self.join, settings, home)
        self.supply: Supply = Supply(
            lambda request: world.loop.call_soon_threadsafe(
                world.services[name].take, job.job_id, request, self.supply.take
            )
        )
        self.meetings = WorkerBarriers(world.arrive)
        self.meetings.join(self.join.generation)
        self.folder = Folder(self.plan, self)
        self.run = RunDirectory(Path(self.plan.run_dir))
        program = Path(self.plan.run_dir, "programs", str(rank))
        program.mkdir(parents=True, exist_ok=True)
        self.script = subprocess.Popen(
            [sys.executable, "-SI", "-c", SCRIPT, *inside.__path__, program],
            cwd=self.folder.path,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )

    def start(self, restart: Restart) -> None:
        self.folder.prepare(self.join, bounded(), restart)
        self.folder.watch(self.join, self.script.pid)

    def do(self, *lines: str) -> None:
        for line in lines:
            self.script.stdin.write(f"{line}\n".encode())
            assert self.script.stdout.readline(), line

    def write(self, files: dict[str, str]) -> None:
        self.do(f"[write(*one) for one in {files!r}.items()]")

    def kill(self) -> None:
        with self.script:
            self.script.kill()

    def finish(self, **how: bool) -> None:
        self.script.communicate()
        self.folder.finish(bounded(), **how)

    @property
    def ledger(self) -> Ledger:
        return load(self.run)

    @property
    def files(self) -> dict[str, str]:
        root = self.folder.path
        return {
            str(path.relative_to(root)): path.read_text()
            for path in root.rglob("*")
            if path.is_file()
        }


class World:
    """One job on the nodes a, b and c."""

    def __init__(self, root: Path) -> None:
        self.root, self.log, self.job_id = root, Log(), "job-1"
        self.durable = BlobDirectory(root / "durable")
        self.copies = {
            name: Copies(BlobDirectory(root / name / "blobs"), self.durable) for name in "abc"
        }
        self.services = {name: self._service(name) for name in self.copies}
        self.has_leader = True
        self.ranks: list[Rank] = []
        self._arrived: dict[tuple[int, str], list[int]] = defaultdict(list)
        self._lock = threading.Lock()
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever)
        self._thread.start()
        for name in self.copies:
            self.log.ok(node(name))

    def _service(self, name: str) -> FolderService:
        return FolderService(
            self.copies[name],
            node=name,
            queue_dir=self.root / name / "queue",
            state=lambda: self.log.state,
            current=lambda: True,
            propose=self._propose,
        )

    def restart_agent(self, name: str) -> None:
        asyncio.run_coroutine_threadsafe(self.services[name].stop(), self.loop).result()
        self.services[name] = self._service(name)

    def sweep_until(self, holds: Callable[[], object], awaited: str) -> None:
        """Have the agents do their regular duties, as when the workers have gone."""

        def sweep() -> object:
            for name, one in self.services.items():
                self.loop.call_soon_threadsafe(one.sweep_when_due, self.root / name / "runs", ())
            return holds()

        until(sweep, awaited)

    def end(self, status: JobStatus) -> None:
        with self._lock:
            number = self.log.job(self.job_id).generation_number
            self.log.ok(
                FinishRun(job_id=self.job_id, generation=number, status=status, reason="it ended")
            )

    def close(self) -> None:
        self._kill()
        for service in self.services.values():
            asyncio.run_coroutine_threadsafe(service.stop(), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()

    def start(self, nodes: str, code: dict[str, str] | None = None, **fields: Any) -> list[Rank]:
        """Submit the job, with a rank on each of these nodes."""
        if code:
            entries = (
                Entry(path=path, blob=self.durable.put_bytes(text.encode()), size_bytes=len(text))
                for path, text in code.items()
            )
            fields["code"] = self.durable.put_tree(tree_of(entries))
        self.log.ok(submit(self.job_id, script="train.py", **fields))
        return self.restart(nodes)

    def restart(
        self,
        nodes: str,
        *,
        failed_at_start: bool = False,
        survivors: tuple[int, ...] = (),
        is_joined: bool = False,
    ) -> list[Rank]:
        """Kill the scripts but for those of these ranks, and begin the next generation with new workers."""
        stayed = {rank: self.ranks[rank].script for rank in survivors}
        self._kill(but_for=survivors)
        with self._lock:
            if before := self.log.job(self.job_id).generation_number:
                self.log.ok(fail(self.job_id, before))
            self.log.ok(form(self.job_id, before + 1, members(*nodes)))
        self.ranks = [Rank(self, name, rank) for rank, name in enumerate(nodes)]
        for rank, script in stayed.items():
            self.ranks[rank].kill()
            self.ranks[rank].script = script
        restart = Restart({nodes[rank] for rank in survivors}, failed_at_start, is_joined)
        with ThreadPoolExecutor(len(nodes)) as pool:
            list(pool.map(lambda rank: rank.start(restart), self.ranks))
        return self.ranks

    @property
    def committed(self) -> dict[str, str]:
        return {
            path: text for path, text in self._listed().items() if not path.startswith(SET_ASIDE)
        }

    @property
    def set_aside(self) -> dict[str, str]:
        """By generation, node and path."""
        found = self._listed().items()
        return {path.partition("/")[2]: text for path, text in found if path.startswith(SET_ASIDE)}

    def step(self) -> None:
        """All ranks together."""
        for rank in self.ranks:
            rank.script.stdin.write(b"step()\n")
        for rank in self.ranks:
            assert rank.script.stdout.readline()

    def until_committed(self, files: dict[str, str], *, training: bool = False) -> None:
        def holds() -> bool:
            if training:
                self.step()
            return files.items() <= self.committed.items()

        until(holds, f"the commit of {list(files)}")

    def save(self, rank: Rank, files: dict[str, str]) -> None:
        """Write files, and make steps until they are committed."""
        rank.write(files)
        self.until_committed(files, training=True)

    def _listed(self) -> dict[str, str]:
        job = self.log.job(self.job_id)
        if job.folder is None:
            return {}
        trees = {name: self.durable.read_tree(name) for name in job.folder.trees}
        return {
            entry.path: entry.link or self.durable.path(entry.blob).read_text()
            for entry in as_listed(
                job.folder, trees, has_ended=job.terminal, has_failed=job.status is JobStatus.FAILED
            ).entries
        }

    def arrive(self, arrival: Arrive) -> None:
        with self._lock:
            values = self._arrived[arrival.generation, arrival.name]
            values.append(arrival.value)
            for rank in self.ranks if len(values) == len(self.ranks) else ():
                rank.meetings.take(
                    Released(generation=arrival.generation, name=arrival.name, value=max(values))
                )

    async def _propose(self, command: AnyCommand) -> Outcome:
        if not self.has_leader:
            raise Unavailable("there is no leader")
        with self._lock:
            # Encoding leaves out what is newer than the cluster's level.
            sent = encode_entry(LogEntry("a", 1, 1, 1, 0.0, command), self.log.state.level)
            return self.log(decode_entry(sent).command).outcome

    def _kill(self, but_for: tuple[int, ...] = ()) -> None:
        for number, rank in enumerate(self.ranks):
            if number not in but_for:
                rank.kill()
            rank.folder.pause()
