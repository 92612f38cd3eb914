"""Position tracking for torch's ``DataLoader`` over a map-style dataset.

A replacement process reruns the sampler but loads only the last batches. For that it needs the RNG states from before
those batches, of the main process or of each loader worker. If loading changes other variables in a worker, such as a
counter, it loads all batches since the workers started.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from distroml.model.jobs.evidence.repeats import MAX_INDICES
from distroml.model.layout.obstacles import NoSnapshot, NotResumed, Obstacle
from distroml.runtime.script.inside.patching import replaced
from distroml.runtime.script.inside.state.loaders import checksums
from distroml.runtime.script.inside.state.loaders.batches import MAX_REPLAY_S, Batches
from distroml.runtime.script.inside.state.loaders.inputs import of_samplers
from distroml.runtime.script.inside.state.loaders.record import FACTS, FORKED, ITER, Moments
from distroml.runtime.script.inside.state.loaders.values import Values, without_unused_generators
from distroml.runtime.script.inside.state.loaders.workers import Task, WorkerState
from distroml.runtime.training.torch_compat import INDEX_SAMPLER, LOADER_ITERATOR

MAX_UNREAD = 256
"""The limit on the unused batches of one loader worker, accumulated over passes that ended early."""
MAX_DRAWN = 256
"""The number of batches whose indices are kept. That covers a step's accumulation and what loader workers prefetch."""
MAX_INDEX_CHARACTERS = 12

_END: Any = object()


@dataclasses.dataclass
class _Loading:
    """The state needed to load the most recent batches again."""

    workers: list[WorkerState]
    """The state of each loader worker before the ``recent`` batches."""
    recent: list[Any] = dataclasses.field(default_factory=list)
    """One item per batch that the framework may have prefetched.

    Each is the loader worker's RNG states after the batch or, without workers, the RNG states and variables before it.
    """
    changed: str = ""
    """The name of a variable that loading changes in the workers, or an empty string."""
    count: int = 0
    """The number of batches since the workers were started."""

    @property
    def needs_all_batches(self) -> bool:
        """Whether a replay must load every batch, because workers have or may have state other than RNGs.

        Such state shows only once each worker has loaded a second batch.
        """
        return bool(self.changed) or self.count < 2 * len(self.workers)


@dataclasses.dataclass
class _Replay:
    """The instructions by which the sampler proxy replays a pass."""

    moments: Moments
    skip: int
    first_tasks: list[Task]


class IndexedBatches(Batches):
    """A tracker for a map-style loader, which works through the loader's sampler.

    Torch assigns batch ``n`` of a pass to worker ``n % num_workers``.
    """

    def __init__(self, loader: Any, name: str, iterate: Callable[[Any], Iterator[Any]]) -> None:
        super().__init__(loader, name, iterate)
        self._loading = _Loading([WorkerState()] * self._workers)
        self._sent: deque[Any] = deque()
        """The indices sent to workers whose batches the script has not received yet."""
        self._drawn: deque[tuple[int, Any]] = deque(maxlen=MAX_DRAWN)
        """The indices of the latest batches, each after its place in the pass."""
        self._replaying: _Replay | None = None
        self._before: Values = {}
        self.is_opening = False
        """Whether the iterator that torch is making belongs to a tracked pass."""
        if (started := getattr(loader, LOADER_ITERATOR)) is not None:
            setattr(started, INDEX_SAMPLER, Sampler(self, getattr(loader, INDEX_SAMPLER)))

    @property
    def rereading_s(self) -> float:
        return self.progress.loading_s if self._loading.needs_all_batches else 0.0

    @property
    def _repeats_last_batch(self) -> bool:
        """Whether a replay must give the batch that is being fetched again, and not only advance the sampler."""
        return bool(self.ahead) or (self._witness is not None and self._witness.is_watching)

    def samples_of(self, at: int) -> tuple[int, tuple[str, ...]]:
        if (batch := self._indices_of(at)) is None:
            return 0, ()
        indices = batch if type(batch) is tuple else (batch,)
        names = (str(index)[:MAX_INDEX_CHARACTERS] for index in indices[:MAX_INDICES])
        return len(indices), tuple(name.encode("ascii", "replace").decode() for name in names)

    def tasks(self, indices: Iterator[Any]) -> Iterator[Any]:
        """Yield the indices of each batch of a pass, recording or restoring the sampler's RNG states and variables."""
        self.progress.checksum = 0
        self._sent.clear()
        self._drawn.clear()
        skipped = self._skipped
        if self._replaying is not None:
            yield from self._replaying.first_tasks
        for moment in itertools.count():
            if (replay := self._replaying) is not None:
                self._inputs.assign(replay.moments.get(moment, {}))
                batch = next(indices, _END)
            else:
                with self._recording(moment, of_samplers) as inputs:
                    batch = next(indices, _END)
            if batch is _END:
                return
            self.progress.checksum = checksums.extend(self.progress.checksum, batch)
            self._drawn.append((moment, tuple(batch) if type(batch) is list else batch))
            if moment < (skipped if replay is None else replay.skip):
                continue
            if self._workers:
                self._sent.append(batch)
            elif replay is None:
                self._before = inputs if self._repeats_last_batch else {}
            else:
                self._inputs.assign(self._loading.recent[moment - replay.skip])
            yield Task(batch) if self._workers else batch

    def _indices_of(self, at: int) -> Any:
        return next((batch for moment, batch in reversed(self._drawn) if moment == at), None)

    def _skip_to(self, first: int, count: int, details: Any) -> None:
        # A later replay needs two batches of each worker, and batch ``n`` from worker ``n % num_workers``.
        first = max(0, min(first, count - 2 * self._workers))
        has_state = type(details) is not dict or details["changed"]
        self._skipped = 0 if has_state else first - first % max(1, self._workers)

    def _open(self) -> Iterator[Any]:
        with replaced(self, "is_opening", True):
            return super()._open()

    def _add(self, number: int, moment: int, values: dict[Any, Any]) -> None:
        # Without workers the dataset's variables are the script's, which a new process gets anyway.
        super()._add(number, moment, values if self._workers else of_samplers(values))

    def _next(self, iterator: Iterator[Any]) -> Any:
        loading = self._loading
        if self._workers:
            batch, generators, changed = next(iterator)
            self._sent.popleft()
            loading.changed = loading.changed or changed
            loading.recent.append(generators)
        else:
            batch = next(iterator)
            after = self._read() if self._repeats_last_batch else {}
            loading.recent.append(without_unused_generators(self._before, after))
        loading.count += 1
        # A replay loads at least one batch, since only that advances the sampler.
        self._keep_recent(max(1, self.ahead), self.progress.count + 1)
        return batch

    def _keep_recent(self, most: int, count: int) -> None:
        loading = self._loading
        while len(loading.recent) > most:
            number, oldest = count - len(loading.recent), loading.recent.pop(0)
            if self._workers:
                loading.workers[number % self._workers] = WorkerState(oldest)

    def _forget_loading(self) -> None:
        self._loading = _Loading([WorkerState()] * self._workers)

    def _before_pass(self) -> None:
        loading, progress = self._loading, self.progress
        if not self._is_persistent:
            self._loading = _Loading([WorkerState()] * self._workers, changed=loading.changed)
            return
        self._keep_recent(0, progress.count)
        if any(worker.generators for worker in loading.workers):
            for number, indices in enumerate(self._sent, progress.count):
                worker = loading.workers[number % self._workers]
                unread = (*worker.unread, indices)[: MAX_UNREAD + 1]
                loading.workers[number % self._workers] = worker._replace(unread=unread)
        if not loading.needs_all_batches:
            # From earlier passes, a replay needs only the state in which the workers started.
            start = (progress.first, ITER), (progress.first, FORKED)
            self._record = self._record.only(lambda *entry: entry in start)
            self._add(progress.number + 1, FACTS, {"workers": list(loading.workers)})
            progress.loading_s = 0.0

    def _risk(self) -> Obstacle | None:
        if self._loading.changed and self.progress.loading_s > MAX_REPLAY_S:
            return NoSnapshot.STATEFUL_WORKERS(
                loader=self.name, variable=self._loading.changed, minutes=round(MAX_REPLAY_S / 60)
            )
        if any(len(worker.unread) > MAX_UNREAD for worker in self._loading.workers):
            return NoSnapshot.UNUSED_BATCHES(loader=self.name)
        return super()._risk()

    def _details(self) -> Any:
        return dict(vars(self._loading))

    def _load_details(self, details: Any) -> None:
        self._loading = _Loading(**details)

    def _replay(self, passes: list[Moments], last: deque[Any]) -> Iterator[Any]:
        loading, expected = self._loading, self.progress.checksum
        for moments in passes:
            if loading.needs_all_batches and FACTS in moments:
                iterator = self._repeat(moments, 0, moments[FACTS].get("workers", []), last)
            elif moments is passes[-1]:
                skip = self.progress.count - len(loading.recent)
                iterator = self._repeat(moments, skip, loading.workers, last)
            else:
                self._inputs.assign(moments[ITER])
                self._start_idle_workers()
        if self.progress.checksum != expected:
            self._has_other_order()
        return iterator

    def _start_idle_workers(self) -> None:
        prefetched = self._workers * self.loader().prefetch_factor
        self._replaying = _Replay({}, 0, [Task(state=WorkerState())] * prefetched)
        self._start()

    def _repeat(
        self, moments: Moments, skip: int, workers: list[WorkerState], last: deque[Any]
    ) -> Iterator[Any]:
        """Repeat a pass without loading its first ``skip`` batches."""
        facts = moments[FACTS]
        # Pad with empty tasks, so that round-robin assigns the first loaded batch to its original worker.
        states = [*workers, *[WorkerState()] * (skip % max(1, self._workers))]
        self._replaying = _Replay(moments, skip, [Task(state=state) for state in states])
        self._inputs.assign(moments[ITER])
        iterator = self._start()
        for _ in states:
            next(iterator)
        for _ in range(skip, facts["count"]):
            if (batch := next(iterator, _END)) is _END:
                self._has_other_order()
                break
            if self._workers:
                self._sent.popleft()
            last.append(batch.batch if self._workers else batch)
        self._replaying = None
        return iterator

    def _has_other_order(self) -> None:
        self._differs(NotResumed.OTHER_ORDER(loader=self.name))


class Sampler:
    """A proxy for a loader's sampler that routes the indices through ``IndexedBatches``."""

    def __init__(self, batches: IndexedBatches, inner: Any) -> None:
        self._batches, self._inner = batches, inner

    def __iter__(self) -> Iterator[Any]:
        return self._batches.tasks(iter(self._inner))

    def __len__(self) -> int:
        return len(self._inner)
