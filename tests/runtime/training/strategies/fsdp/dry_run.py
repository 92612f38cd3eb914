"""Counts launches and memory of one rank's step at the shapes of Llama 2, under our strategies and under torch's FSDP2.

The meta device has no autocast, and FSDP2 refuses it. So tensors are on the CPU, but operators on large ones are skipped: their pages
are never touched, and take no memory. The other ranks do not exist.

``python -m tests.runtime.training.strategies.fsdp.dry_run`` prints the figures of the manual.
"""

import weakref
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as c10d
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, init_device_mesh
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.checkpoint import checkpoint

from distroml import FrameworkAdapter
from distroml.model.layout.placement import layout_of
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.backends import same_host
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.collectives import Group
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.loop.strategy import RankContext
from distroml.runtime.training.state.modules.precision import at_full_precision, computing_in
from distroml.runtime.training.strategies.fsdp import unit as units
from distroml.runtime.training.strategies.fsdp.changes import ChangeCheck
from distroml.runtime.training.strategies.registry import strategy_of
from distroml.runtime.training.strategies.sharding import base
from distroml.runtime.training.strategies.sharding.transport import Transport
from tests.runtime.worker.loops import spec_of

MODELS = {"7B": (32, 4096, 4096, 11008), "70B": (80, 8192, 1024, 28672)}
"""The layers, and the widths: hidden, of keys and values, and of the feed-forward layers."""
DEPTHS = (3, 4)
"""The layers are all alike, so the costs of a whole model are extrapolated from two that have this many."""
VOCABULARY, TOKENS, GPUS_PER_HOST, RANK = 32_000, 1024, 8, 3
LARGE_ELEMENTS = 32_768
aten = torch.ops.aten


class Job(NamedTuple):
    model: str
    ranks: int
    precision: str = "fp32"
    accumulate: int = 1
    replicas: int = 1


class Costs(NamedTuple):
    """The costs of one step after the first."""

    launches: int
    peak_bytes: int
    """With the two moments that AdamW would keep."""
    unaligned_messages: int = 0
    host_exchanges: int = 0
    host_bytes: int = 0


class Layer(nn.Module):
    def __init__(self, hidden, keys, wide):
        super().__init__()
        attention = [(hidden, hidden), (hidden, keys), (hidden, keys), (hidden, hidden)]
        shapes = [*attention, (hidden, wide), (hidden, wide), (wide, hidden)]
        self.linears = nn.ModuleList(nn.Linear(*shape, bias=False) for shape in shapes)
        self.norms = nn.ParameterList(torch.ones(hidden) for _ in range(2))

    def forward(self, x):
        return checkpoint(self._compute, x, use_reentrant=False)

    def _compute(self, x):
        query, key, value, out, gate, up, down = self.linears
        normed = x * self.norms[0]
        x = x + out(query(normed) * (key(normed) * value(normed))[:, :1])
        normed = x * self.norms[1]
        return x + down(gate(normed) * up(normed))


def llama(name, depth):
    _, hidden, keys, wide = MODELS[name]
    layers = (Layer(hidden, keys, wide) for _ in range(depth))
    return nn.Sequential(
        nn.Embedding(VOCABULARY, hidden), *layers, nn.Linear(hidden, VOCABULARY, bias=False)
    )


def loss_of(model):
    return model(torch.zeros(TOKENS, dtype=torch.long)).sum()


class DryRun(TorchDispatchMode):
    """Skips the work on large tensors, and counts the bytes of all live ones and the collectives of c10d."""

    def __init__(self):
        super().__init__()
        self.live_bytes = self.peak_bytes = self.collectives = 0
        self._sizes = {}

    def note(self, storage):
        if storage.device.type == "cpu":
            if id(storage) not in self._sizes:
                weakref.finalize(storage, self._forget, id(storage))
            self.live_bytes += storage.nbytes() - self._sizes.get(id(storage), 0)
            self._sizes[id(storage)] = storage.nbytes()
            self.peak_bytes = max(self.peak_bytes, self.live_bytes)

    def _forget(self, key):
        self.live_bytes -= self._sizes.pop(key)

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if DTensor in types:
            return NotImplemented
        if func.is_view or func.overloadpacket is aten.set_:
            return func(*args, **kwargs or {})
        result = self._run(func, args, kwargs or {})
        for tensor in _tensors(result):
            self.note(tensor.untyped_storage())
        return result

    def _run(self, func, args, kwargs):
        if func.namespace == "c10d":
            self.collectives += 1
            return func(*tree_map_only(Tensor, lambda tensor: tensor.new_empty(0), args), **kwargs)
        if func is torch.ops.fsdp.all_gather_copy_in.default:
            _, output, _, length, rank = args[:5]
            return output.narrow(0, rank * length, length), output
        if func in (aten.zeros.default, aten.new_zeros.default):
            made = (aten.empty if func is aten.zeros.default else aten.new_empty)(*args, **kwargs)
            return made if made.numel() >= LARGE_ELEMENTS else made.zero_()
        large = any(t.is_cpu and t.numel() >= LARGE_ELEMENTS for t in _tensors((args, kwargs)))
        if "empty" in func.__name__ or func is aten._unsafe_view.default:
            return func(*args, **kwargs)
        if not large and func is not aten.slice_backward.default:
            return func(*args, **kwargs)
        if func._schema.is_mutable:
            return kwargs.get("out", args[0]) if func._schema.returns else None
        device = kwargs.pop("device", "cpu")
        return _empty_on(device, func(*_empty_on("meta", args), **kwargs))


def _tensors(tree):
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]


def _empty_on(device, tree):
    return tree_map_only(Tensor, lambda tensor: torch.empty_like(tensor, device=device), tree)


@contextmanager
def dry_run():
    mode, resize = DryRun(), torch.UntypedStorage.resize_

    def noted_resize(storage, size_bytes):
        resize(storage, size_bytes)
        mode.note(storage)

    with (
        patch.object(torch.UntypedStorage, "resize_", noted_resize),
        patch.object(torch_compat, "swap_memory", None),  # no pool of spare memory, as on a GPU
        _without_filling(),
        mode,
    ):
        yield mode


@contextmanager
def _without_filling():
    """Keep torch's deterministic mode, which another test may have left on, from writing to empty tensors."""
    settings = torch.utils.deterministic
    before, settings.fill_uninitialized_memory = settings.fill_uninitialized_memory, False
    try:
        yield
    finally:
        settings.fill_uninitialized_memory = before


class Gpus(Group):
    """Counts what NCCL would be given."""

    check, waiting = staticmethod(lambda: None), staticmethod(nullcontext)

    def __init__(self, world_size):
        self.rank, self.world_size = RANK, world_size
        self.launches = self.unaligned = 0

    def on(self, device):
        return self

    def post(self, sends, receives, route):
        self._launch([values for values, _ in (*sends, *receives)])
        return SimpleNamespace(wait=lambda: None)

    def all_gather_rows(self, rows):
        self._launch(list(rows))

    def reduce_scatter_rows(self, rows, total):
        self._launch([*rows, total])

    def _launch(self, messages):
        self.launches += bool(messages)
        self.unaligned += sum(bool(part.data_ptr() % 16 or part.nbytes % 16) for part in messages)


class Hosts(RankGroup):
    """All other ranks say what this one says. It has no connections, so any other exchange fails."""

    def __init__(self, gpus):
        super().__init__(1, RANK, gpus.world_size, "", lambda key, value: None)
        self.gpus, self.exchanges, self.size_bytes = gpus, 0, 0

    def on(self, device):
        return self.gpus

    def all_gather_into(self, output, copies):
        self.exchanges += 1
        self.size_bytes += copies.nbytes
        output.copy_(copies)


class HeldStream:
    """Keeps the tensors of its work until that is joined, as a ``SideStream`` on a GPU does."""

    def __init__(self):
        self._started = []

    def start(self, work):
        work()
        self._started.append(work)
        return len(self._started)

    def join(self, ticket=None):
        self._started[:ticket] = [None] * len(self._started[:ticket])


class GpuTransport(Transport):
    def __init__(self, group, device, nodes, round_bytes):
        super().__init__(group, device, nodes, round_bytes)
        self.on_gpu, self._relays, self.side = True, len(set(nodes)) > 1, HeldStream()

    def wait(self):
        self.side.join()


class Adapter(FrameworkAdapter):
    def build_model(self, spec):
        return llama(**spec.model_options)

    def fsdp_units(self, model):
        return list(model)


def _moments_bytes(job, model):
    return 2 * sum(4 * weight.numel() for weight in model.parameters()) * job.replicas // job.ranks


def _ours(job, depth, param_dtype=None, **distributed):
    adapter = Adapter()
    if job.replicas > 1:
        mesh = {"replica": job.replicas, "shard": job.ranks // job.replicas}
        distributed |= {"strategy": "hsdp", "mesh": mesh}
    adapter.spec = spec = spec_of(
        resources={"workers": job.ranks},
        precision=job.precision,
        param_dtype=param_dtype,
        hyperparameters={"accumulate": job.accumulate, "batch_size": 1024},
        distributed={"strategy": "fsdp", "copies": 1} | distributed,
        model_options={"name": job.model, "depth": depth},
    )
    gpus, shards = Gpus(job.ranks), LogicalShards(job.ranks, RANK, job.ranks)
    hosts = Hosts(gpus)
    layout = layout_of(spec, [str(rank // GPUS_PER_HOST) for rank in range(job.ranks)])
    with ExitStack() as stack:
        stack.enter_context(patch.object(base, "Transport", GpuTransport))
        stack.enter_context(patch.object(same_host, "share", return_value=None))
        stack.enter_context(patch.object(ChangeCheck, "compare", lambda *_: None))
        stack.enter_context(patch.object(units, "DisableTorchDispatch", nullcontext))
        mode = stack.enter_context(dry_run())
        strategy = strategy_of(adapter)
        state = strategy.new_state()
        strategy.join(RankContext(hosts, shards, layout, gpus))
        stack.callback(strategy.leave)
        strategy.take(
            state, {piece: strategy.pieces.initial(piece) for piece in layout.held_by(RANK)}
        )
        exchange = strategy.exchange(TrainedParameters({"": state.model}), hosts, shards, gpus)
        stack.callback(exchange.close)
        exchange.follow_the_model()
        for _ in range(2):
            mode.peak_bytes = gpus.launches = hosts.exchanges = hosts.size_bytes = 0
            _step(job, strategy, state, exchange)
    peak_bytes = mode.peak_bytes + _moments_bytes(job, state.model) * len(strategy.pieces.held)
    return Costs(gpus.launches, peak_bytes, gpus.unaligned, hosts.exchanges, hosts.size_bytes)


def _step(job, strategy, state, exchange):
    strategy.mark_stale()
    strategy.refresh(state)
    dist = SimpleNamespace(intercepting_collectives=nullcontext)
    with strategy.stepping(SimpleNamespace(state=state, dist=dist)):
        for part in range(job.accumulate):
            with computing_in(job.precision, "cpu"):
                loss, last = loss_of(state.model), part == job.accumulate - 1
                with at_full_precision("cpu"):
                    exchange.backward(loss, 0, silent=False, adding=part > 0, last=last)


def _fsdp2(job, depth):
    """With the same units, weights gathered in the job's precision, and sums in fp32."""
    policy = MixedPrecisionPolicy({"bf16": torch.bfloat16}.get(job.precision), torch.float32)
    c10d.init_process_group("fake", store=FakeStore(), rank=RANK, world_size=job.ranks)
    try:
        shape = job.replicas, job.ranks // job.replicas
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replica", "shard"))
        mesh = mesh if job.replicas > 1 else mesh["shard"]
        with dry_run() as mode:
            model = llama(job.model, depth)
            for unit in (*model, model):
                fully_shard(unit, mesh=mesh, mp_policy=policy)
            for _ in range(2):
                model.zero_grad()
                mode.peak_bytes = mode.collectives = 0
                for _ in range(job.accumulate):
                    loss_of(model).backward()
    finally:
        c10d.destroy_process_group()
    return Costs(mode.collectives, mode.peak_bytes + _moments_bytes(job, model))


def _extrapolated(count, job, **options):
    shallow, deep = (count(job, depth, **options) for depth in DEPTHS)
    further = MODELS[job.model][0] - DEPTHS[1]
    return Costs(
        *(more + further * (more - less) for less, more in zip(shallow, deep, strict=True))
    )


@cache
def ours(job, **distributed):
    if distributed.get("strategy") == "zero":  # whose buckets grow with the depth
        return _ours(job, MODELS[job.model][0], **distributed)
    return _extrapolated(_ours, job, **distributed)


@cache
def fsdp2(job):
    return _extrapolated(_fsdp2, job)


def lean(job):
    """Return the settings that correspond to FSDP2's."""
    return {"reduction": "fast", "param_dtype": None if job.precision == "fp32" else job.precision}


if __name__ == "__main__":
    jobs = [Job("7B", 8), Job("7B", 16), Job("7B", 16, "bf16", replicas=2)]
    jobs += [Job("7B", 16, "bf16"), Job("7B", 16, "bf16", accumulate=2), Job("70B", 64, "bf16")]
    print("launches and memory: default | param_dtype | and reduction: fast | FSDP2")
    for job in jobs:
        rounded = ours(job) if job.precision == "fp32" else ours(job, param_dtype=job.precision)
        costs = ours(job), rounded, ours(job, **lean(job)), fsdp2(job)
        cells = (f"{cost.launches}, {cost.peak_bytes / 1e9:.1f} GB" for cost in costs)
        print(job, *cells, sep=" | ", flush=True)
