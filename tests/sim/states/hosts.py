"""Runs of simulated hosts on one state directory."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import math
import random
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from distroml.launcher import cluster, options
from distroml.launcher.state import admission, arguments, checks, retention, timing, writer
from distroml.runtime.checkpoint.kept import folder, format, lease, ownership, sharing
from distroml.runtime.script.inside.restore.rollback import plans
from distroml.runtime.script.inside.restore.rollback.kept.wire import Resumed
from distroml.runtime.script.worker.memory.listener import Node
from distroml.runtime.script.worker.memory.writing import Destination
from distroml.spec import FEW_HOSTS
from tests.sim.states.clock import Clock, modules_of
from tests.sim.states.store import Store

PLACE = "s3://bucket/state"
BLOB_BYTES = 32
GRACE_S = 30.0


@contextlib.contextmanager
def simulated(seed=0, reads_in_a_row=1):
    """Yield a world in which the product's threads, clocks and store are virtual, and each tensor is about one pack."""
    clock = Clock()
    world = SimpleNamespace(clock=clock, store=Store(clock, reads_in_a_row), said=[], runs=0)
    in_turn = contextlib.nullcontext(SimpleNamespace(map=map))
    stand_ins = modules_of(clock) | {
        "say": world.said.append,
        "pid_space": lambda: str(clock.task.host.serial),
        "open_place": lambda place: world.store,
        "ThreadPoolExecutor": lambda *options: in_turn,
        "_chance": random.Random(seed),
        "SMALL_BYTES": BLOB_BYTES,
        "PACK_BYTES": BLOB_BYTES,
    }
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(clock):
        for module in (admission, checks, retention, writer, folder, format, lease, ownership, sharing):  # fmt: skip
            for name in stand_ins.keys() & vars(module).keys():
                patch.setattr(module, name, stand_ins[name])
        world.folder = folder.StateFolder(PLACE)
        yield world
    assert not clock.errors


class Arena:
    """The snapshots of a whole host."""

    def __init__(self):
        self.snapshots, self.blobs = {}, {}
        self.buffer, self.still_has = self.blobs.__getitem__, self.snapshots.__contains__

    def reload(self):
        pass


class Host:
    """A launcher with a state directory, put together as ``StateDirectory`` does it."""

    def __init__(self, run, index):
        self._run, self.index, self.serial = run, index, (run.key, index, run.generation)
        self.counts, self.arena, self.confirmed = Counter(), Arena(), []
        self.frozen_until_s, self.on_call = 0.0, lambda kind, path: None
        self.lease = self.writer = self.refusal = None
        self.jobs = self.unpaid_calls = 0

    @property
    def is_lost(self):
        return self.frozen_until_s == math.inf

    @property
    def is_owner(self):
        return not self.is_lost and self.lease is not None and self.lease.ownership.is_owner

    def lose(self):
        self.frozen_until_s = math.inf

    def do(self, work):
        def job():
            work(self)
            self.jobs -= 1

        self.jobs += 1
        self._run.world.clock.spawn(self, job)

    def start(self):
        run, line = self._run, self._run.line
        local = cluster.Host(Path(), run.ranks, {})
        count = len(run.hosts) * run.ranks
        met = cluster.Cluster(run_id="", key=run.key, rank_counts=range(count, count + 1))
        try:
            admitted = admission.admit(line, local)
            self.lease = held = admission.enter(line, local, met, admitted)
        except cluster.Ended as end:
            self.refusal = end.exit_code, str(end)
            return
        own, state = admitted.directory.folder, held.start.state
        origin = format.Origin(version="0", arguments=arguments.of_line(line))
        self._committer = retention.Committer(own, held, None)
        self.writer = writer.Writer(
            Destination(own, held.number, origin, held.check),
            self._committer,
            lambda written: self.confirmed.append(written.name.step),
            timing.others_s(GRACE_S),
        )
        resumed = Resumed(state and state.name.step, "", state)
        self.writer.listener = SimpleNamespace(resumed=resumed, release=lambda label: None)

    def save(self):
        self.writer.write()
        self.writer.wait()
        self._committer.wait()

    def stop(self):
        """Do what follows SIGTERM."""
        self.save()
        self.lease.close()


class Run:
    """The hosts of one run. Each has the copies of the host that is half of the run away, and so in another rack.

    Args:
        replicas: the number of hosts that have the same tensors. With 1, each rank has its own.
        tensors: the number of each rank's tensors that change, besides a frozen one.
    """

    def __init__(self, world, hosts, ranks=8, replicas=1, tensors=2, words="t.py"):
        world.runs += 1
        self.world, self.key, self.generation, self.ranks = world, f"run {world.runs}", 1, ranks
        self._replicas, self._tensors = replicas, tensors
        most = max(hosts, FEW_HOSTS + 1)
        self.line = _line_of(f"--nnodes {hosts}:{most} --state-dir {PLACE} {words}")
        self.hosts = [Host(self, index) for index in range(hosts)]

    @property
    def owners(self):
        return [host for host in self.hosts if host.is_owner]

    def all(self, work, hosts=None):
        """Have the hosts that are not lost do something, and wait for those that stay awake."""
        clock, hosts = self.world.clock, hosts or self.hosts
        for host in (host for host in hosts if not host.is_lost):
            host.do(work)
        clock.until(lambda: all(not host.jobs or host.frozen_until_s > clock.now_s for host in hosts), work.__name__)  # fmt: skip
        return self

    def snapshot(self, step, hosts=None):
        """Give the hosts a snapshot, beside the one before."""
        count = len(self.hosts)
        label = plans.Label(self.generation, step, step, count * self.ranks, 0)
        parts = functools.cache(lambda index: self._part(index, step))
        for host in hosts or self.hosts:
            pieces, blobs = {}, {}
            for own, contents in map(parts, (host.index, (host.index + count // 2) % count)):
                pieces, blobs = pieces | own, blobs | contents
            for old in sorted(host.arena.snapshots)[:-1]:
                del host.arena.snapshots[old]
            host.arena.snapshots[label] = plans.Holding(set(blobs), pieces)
            host.arena.blobs |= blobs
            node = Node(self.generation, frozenset(self._ranks_of(host.index)), [host.arena])
            host.writer.listener.node = node
        return self

    def save(self, step):
        return self.snapshot(step).all(Host.save)

    def recover(self):
        """Form a generation in which new hosts replace those that are lost or frozen."""
        self.generation += 1
        now_s = self.world.clock.now_s
        new = [Host(self, host.index) for host in self.hosts if host.frozen_until_s > now_s]
        for host in new:
            self.hosts[host.index] = host
        return self.all(Host.start, new) if new else self

    def sound_steps(self):
        """Return the steps of the whole states, after comparing all their bytes with the snapshots."""
        stored = self.world.folder
        for state in (states := stored.whole_states()):
            for rank in range(state.rank_count):
                file = stored.open(state, rank)
                read = {blob.digest: memoryview(bytearray(blob.size_bytes)) for blob in file.header.blobs}  # fmt: skip
                stored.read_into(file, read)
                assert read == self._blobs_of(rank, state.name.step)
        return [state.name.step for state in states]

    def _ranks_of(self, index):
        return range(index * self.ranks, (index + 1) * self.ranks)

    def _blobs_of(self, rank, step):
        shard = rank % (len(self.hosts) // self._replicas * self.ranks)
        shard *= self._replicas < len(self.hosts)
        outline = f"outline {rank} {step}".encode()
        return {_digest_of(outline): outline} | _tensors_of(shard, step, self._tensors)

    def _part(self, index, step):
        blobs = [self._blobs_of(rank, step) for rank in self._ranks_of(index)]
        offers = [plans.Offer({key: len(blob) for key, blob in own.items()}) for own in blobs]
        shares = plans.share_out(self._ranks_of(index), offers)
        pieces = {key: piece for share in shares for key, piece in share.items()}
        return pieces, {key: blob for own in blobs for key, blob in own.items()}


def _digest_of(blob):
    return hashlib.sha256(blob).digest()[:16]


@functools.lru_cache(8)
def _tensors_of(shard, step, count):
    names = [f"frozen {shard}", *(f"{shard} {step} {at}" for at in range(count))]
    return {_digest_of(blob): blob for blob in (name.encode().ljust(BLOB_BYTES) for name in names)}


@functools.cache
def _line_of(words):
    return options.parse(words.split(), {})
