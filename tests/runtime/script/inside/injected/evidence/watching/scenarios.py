"""Trainings under the watch, each in a fork of one process. Prints what each has returned and reported, as JSON."""

import inspect
import json
import math
import mmap
import os
import signal
import sys
import threading
import time
import traceback
import warnings
from types import SimpleNamespace
from unittest import mock

import torch
import torch._dynamo
import torch.distributed as dist
from torch import nn
from torch.fx.experimental.proxy_tensor import make_fx
from torch.optim.optimizer import register_optimizer_step_post_hook

from distroml.runtime.script.inside.injected.evidence.watching import pace, watch, weights
from distroml.runtime.script.inside.injected.hooks.imports import Imports
from distroml.runtime.script.inside.injected.hooks.table import WATCH

STEPS, BAD = 30, 10


def train(change=lambda step, loss, model: loss, *, scaler=None, skips=False, steps=STEPS, **adam):
    global model, optimizer  # they outlive the training, as at the top level of a script
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    model.mask = nn.Parameter(torch.tensor([-math.inf, 0.0]))
    model.unused = nn.Parameter(torch.tensor([math.nan]))
    device = torch.accelerator.current_accelerator(check_available=True) or "cpu"
    model.to(device)
    optimizer = torch.optim.AdamW(model.parameters(), **adam)
    for step in range(1, steps + 1):
        optimizer.zero_grad()
        loss = model(torch.randn(8, 4).to(device)).square().mean() + model.mask.softmax(0)[0]
        loss = change(step, loss, model)
        (scaler.scale(loss) if scaler else loss).backward()
        if scaler:
            scaler.step(optimizer)
            scaler.update()
        elif not skips or loss.isfinite():
            optimizer.step()


def nan_at(*steps):
    return lambda step, loss, model: loss * math.nan if step in steps else loss


def bad_gradient(step, loss, model):
    return loss + (model[1].bias * 0).sqrt().sum() if step == BAD else loss


def lost_weights():
    train(nan_at(BAD))


def lost_in_the_last_step():
    train(bad_gradient, steps=BAD)


def lost_between_looks():
    weights.SHARE = 1e-9
    train(bad_gradient)


def passing_loss():
    train(lambda step, loss, model: loss + math.nan if step == BAD else loss)


def skipped_for_ever():
    train(nan_at(*range(BAD, 99)), scaler=torch.amp.GradScaler("cpu"))


def healthy():
    train()


def skipped_by_the_script():
    train(nan_at(3, BAD, STEPS), skips=True)


def skipped_by_a_scaler():
    train(nan_at(BAD, BAD + 1), scaler=torch.amp.GradScaler("cpu", init_scale=2.0**127))


def skipped_by_a_fused_optimizer():
    train(nan_at(BAD), scaler=torch.amp.GradScaler("cpu", init_scale=2.0**127), fused=True)


def overflow_of_a_half_loss():
    train(lambda step, loss, model: (loss + 1000).half() * 100)


def infinite_bound():
    bound = nn.Parameter(torch.tensor([1.0, math.inf]))
    optimizer = torch.optim.SGD([bound], lr=0.1)
    for _ in range(3):
        torch.ones(2).minimum(bound).sum().backward()
        optimizer.step()


def lost_to_infinity():
    def overflow(step, loss, model):
        if step == BAD:
            model[1].bias.data.fill_(math.inf)
        return loss

    train(overflow, steps=BAD)


def lost_beside_a_thread():
    """Return the length of a tuple that another thread completes while a bad parameter's name is looked for."""
    began, goes_on, lengths = threading.Event(), threading.Event(), []

    def items():
        began.set()
        goes_on.wait()
        yield from range(50)

    class Waking(nn.Module):
        def named_modules(self, *arguments, **named):
            goes_on.set()
            thread.join()
            raise KeyError

    thread = threading.Thread(target=lambda: lengths.append(len(tuple(items()))))
    thread.start()
    began.wait()
    _waking = Waking()
    train(bad_gradient, steps=BAD)
    return lengths


def train_one(parameter):
    optimizer = torch.optim.SGD([parameter], lr=0.1)
    parameter.sum().backward()
    optimizer.step()
    return optimizer


def swapped():
    """Convert a trained model as torch does it with those of FSDP2 and torchao."""
    torch.__future__.set_swap_module_params_on_conversion(True)
    train(steps=2)
    return [model.double()[0].weight.tolist()]


def overridden():
    """Return the calls that a mode and a subclass of tensors see."""
    calls = []

    class Mode(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, types, arguments=(), named=None):
            calls.append(function.__name__)
            return function(*arguments, **named or {})

    class Subclass(nn.Parameter):
        @classmethod
        def __torch_function__(cls, function, types, arguments=(), named=None):
            calls.append(function.__name__)
            with torch._C.DisableTorchFunctionSubclass():
                return function(*arguments, **named or {})

    with Mode():
        train(steps=2)
    train_one(Subclass(torch.ones(2)))
    return calls


def traced():
    """Return the graph and the warnings of tracers that run a backward pass."""

    def step(batch):
        batch.clone().requires_grad_().sum().backward()
        return batch * 2

    with warnings.catch_warnings(record=True) as caught:
        torch.jit.trace(step, torch.ones(2), check_trace=False)
    return make_fx(step, pre_dispatch=True)(torch.ones(2)).code, {"warnings": len(caught)}


def forked():
    """Return how a fork ends that trains a little. It would hang in the pool of threads that it has inherited."""
    torch.set_num_threads(2)
    _large = train_one(nn.Parameter(torch.ones(2**18)))
    if (child := os.fork()) == 0:
        signal.alarm(30)
        train_one(nn.Parameter(torch.ones(2)))
        os._exit(0)
    return [{"status": os.waitpid(child, 0)[1]}]


def unmapped():
    """Give back the memory of trained weights, then train others, and exit."""
    global kept
    with mmap.mmap(-1, 2**20) as memory:
        kept = train_one(nn.Parameter(torch.frombuffer(memory, dtype=torch.float32)))
    train(steps=2)
    return [model[0].weight.tolist()]


def patched():
    """Return what profilers and mocks find in the methods that are timed."""
    train(steps=2)
    batches = iter(torch.utils.data.DataLoader([1, 2]))
    kind, method = type(batches), batches._next_data
    found = [method.__name__, method.__self__ is batches, str(inspect.signature(method))]
    found += [vars(kind)["_next_data"].__name__, vars(kind)["_next_data"](batches).item()]
    with mock.patch.object(kind, "_next_data", autospec=True, return_value=5):
        return [*found, next(batches)]


def frames():
    """Return the files in the tracebacks and warnings of the calls that are watched."""

    class Failing(torch.utils.data.Dataset):
        def __len__(self):
            return 1

        def __getitem__(self, index):
            warnings.warn("from afar", stacklevel=5)
            raise KeyError

    train(steps=2)
    failing = model(torch.ones(4)).sum()
    failing.register_hook(lambda gradient: 1 / 0)
    files = []
    with warnings.catch_warnings(record=True) as caught:
        for call in (
            model(torch.ones(2, 4)).backward,
            failing.backward,
            lambda: next(iter(torch.utils.data.DataLoader(Failing()))),
        ):
            try:
                call()
            except Exception as error:
                files.append(
                    [frame.filename for frame in traceback.extract_tb(error.__traceback__)]
                )
    return files, [warning.filename for warning in caught]


def interrupts():
    """Return how many of 300 exceptions of a script's and a library's signal handler have reached a loop of watched calls."""

    def interrupt(*_):
        raise TimeoutError

    of_library = type(interrupt)(interrupt.__code__.replace(co_filename=torch.__file__), {})
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    train(steps=2)
    work, arrived = dist.all_reduce(torch.ones(1), async_op=True), 0
    for number in range(300):
        signal.signal(signal.SIGALRM, of_library if number % 2 else interrupt)
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.0005 + number * 1e-6)
            for _ in range(2000):
                model(torch.ones(4)).sum().backward()
                work.wait()
        except TimeoutError:
            arrived += 1
    return arrived


def compiled():
    """Return the graphs, the weights and the warnings of a training whose whole step is compiled."""
    graphs = []

    def backend(graph, inputs):
        graphs.append(
            [str(node.target) for node in graph.graph.nodes if node.op.startswith("call")]
        )
        return graph

    @torch.compile(backend=backend)
    def step(batch):
        loss = model(batch).square().mean()
        loss.backward()
        total = loss.detach() * 2
        dist.all_reduce(total, async_op=True).wait()
        nn.utils.clip_grad_norm_(model[0].parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return total.sin() + 1

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    train(steps=2)
    optimizer = torch.optim.SGD(model[0].parameters(), lr=0.1)
    with warnings.catch_warnings(record=True) as caught:
        for _ in range(3):
            step(torch.randn(8, 4))
    return graphs, model[0].weight.tolist(), {"warnings": len(caught)}


class Squashed(nn.Linear):
    def forward(self, batch):
        return super().forward(batch).tanh()


def compiled_ddp():
    """Return the graphs and the weights of a compiled DDP model with a scaler, and the files in an error of the scaler."""
    graphs = []

    def backend(graph, inputs):
        graphs.append([str(node.target) for node in graph.graph.nodes])
        return graph

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    wrapper = nn.parallel.DistributedDataParallel(Squashed(4, 2))
    model, scaler = torch.compile(wrapper, backend=backend), torch.amp.GradScaler("cpu")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        scaler.scale(model(torch.randn(8, 4)).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    try:
        scaler.update()
    except AssertionError as error:
        files = [frame.filename for frame in traceback.extract_tb(error.__traceback__)]
    return graphs, wrapper.module.weight.tolist(), files


def stop_the_clock():
    """Have all steps take no time, so that after the first ones nothing is due."""
    weights.SHARE = 1e-9
    for module in (watch, weights, pace):
        module.time = SimpleNamespace(monotonic=lambda: 100.0, thread_time=time.thread_time)


def lost_in_a_rest():
    stop_the_clock()
    train(nan_at(BAD))


def calls_in_a_rest():
    """Return how many of the watch's functions a step calls."""
    stop_the_clock()
    calls, folder = [], os.path.dirname(watch.__file__)

    def count(frame, event, _):
        if event == "call" and frame.f_code.co_filename.startswith(folder):
            calls.append(frame.f_code.co_name)

    def in_one_step(step, loss, model):
        sys.setprofile(count if step == STEPS - 1 else None)
        return loss

    train(in_one_step)
    return calls


def broken():
    """Return the weights of a training during which a function that only the watch uses fails."""
    weights.plain = None
    train()
    return [model[0].weight.tolist()]


def listed():
    return sorted(target for _, target in WATCH.installed)


def run(scenario, *, is_watched):
    told = []
    torch.manual_seed(0)
    if is_watched:
        weights.SHARE = math.inf
        line = SimpleNamespace(tell=lambda *fields: told.append(fields), is_dry=bool, ring=bool)
        watching = watch.install(torch, Imports(""), line, lambda: None)

        def stepped(optimizer, *_):
            if not torch.compiler.is_compiling():
                watching.stepped(optimizer, is_new=True)

        register_optimizer_step_post_hook(stepped)
    result = scenario()
    if is_watched:
        watching.ends()
    checks = [fields[2:] for fields in told if fields[0] == "Checked"]
    return {"result": result, "checks": checks, "failure": WATCH.failure}


if __name__ == "__main__":
    torch.set_num_threads(1)
    for name in sys.argv[1:]:
        if os.fork() == 0:
            scenario, _, unwatched = name.partition(":")
            print(
                json.dumps([name, run(globals()[scenario], is_watched=not unwatched)]), flush=True
            )
            os._exit(0)
        os.wait()
