"""Adapters that stop in the middle of a computation until an exchange has happened, so that they end only if the two overlap."""

from __future__ import annotations

import threading
import time
from collections import Counter
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import distroml
from distroml.runtime.training.communication.backends import same_host
from distroml.runtime.training.loop.training import Training
from distroml.runtime.training.recovery import copies
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.strategies.asynchronous.local_sgd import workers
from distroml.runtime.training.strategies.asynchronous.parameter_server.servers import Servers
from distroml.runtime.training.strategies.mesh import early_sums
from distroml.runtime.training.strategies.mesh.passes import Passes
from distroml.runtime.training.strategies.mesh.pipeline import messages
from distroml.runtime.training.strategies.sharding import transport

WIDTH, LAYERS = 8, 6
TIMEOUT_S = 40.0
PROOF = "it has overlapped"


class Events:
    """Counts what the threads of a worker have done."""

    def __init__(self) -> None:
        self.counts: Counter[Any] = Counter()
        self._changed = threading.Condition()

    def note(self, event: Any) -> None:
        with self._changed:
            self.counts[event] += 1
            self._changed.notify_all()

    def wait(self, event: Any, count: int = 1) -> None:
        with self._changed:
            assert self._changed.wait_for(lambda: self.counts[event] >= count, TIMEOUT_S), event
        print(PROOF, flush=True)


def wrap(owner: Any, name: str, *, before: Any = None, after: Any = None) -> None:
    """Have ``before`` see the arguments of a function, and ``after`` its result."""
    function = getattr(owner, name)

    def wrapped(*arguments: Any, **options: Any) -> Any:
        if before:
            before(*arguments, **options)
        result = function(*arguments, **options)
        if after:
            after(result)
        return result

    patch.object(owner, name, wrapped).start()


class Block(nn.Module):
    def __init__(self, habit: str) -> None:
        super().__init__()
        self.linear, self.habit = nn.Linear(WIDTH, WIDTH), habit
        self.seldom = nn.Parameter(torch.zeros(WIDTH))

    def forward(self, x: Tensor) -> Tensor:
        if self.habit == "reentrant" and x.requires_grad:  # its weights get two gradients
            x = checkpoint(self.linear, x, use_reentrant=True)
        if self.habit == "changing" and x.sum() > 10:
            x = x + self.seldom
        return self.linear(x).tanh()


class Plain(distroml.FrameworkAdapter):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        habit = str(spec.model_options.get("habit"))
        blocks = [Block(habit) for _ in range(LAYERS)]
        if habit == "tied":
            blocks[-1].linear.weight = blocks[0].linear.weight
        return nn.Sequential(*blocks)

    def build_dataset(self, spec: distroml.JobSpec) -> Any:
        """Each fourth batch is short, and one sample is far out."""
        inputs = torch.randn(3 * spec.hyperparameters.batch_size + 3, WIDTH) / 10
        inputs[0] = 5.0
        return [(row, at % WIDTH) for at, row in enumerate(inputs)]

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"*.linear": "colwise"}


class Apart(Plain):
    """Its ranks share no memory, and each parameter has a bucket."""

    def init_distributed(self, plan: Any) -> None:
        for module in (same_host, transport):
            patch.object(module, "share", return_value=None).start()
        patch.multiple(early_sums, HOST_BUCKET_BYTES=1, GPU_BUCKET_BYTES=1).start()
        wrap(early_sums.EarlySums, "assign", after=lambda _: print("summed early", flush=True))


class Summing(Apart):
    """The last backward pass of the third step does not reach the first layer until a bucket is through; on a GPU, launched."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        model, is_due, is_through = super().build_model(spec), threading.Event(), threading.Event()

        def hold_back(passes: Passes, _: Any, action: Any, *, is_last: bool) -> None:
            if is_last and passes._state.step == 2:
                is_due.set()

        def wait(_: Tensor) -> None:
            if is_due.is_set():
                assert is_through.wait(TIMEOUT_S)
                print(PROOF, flush=True)

        def watch(_: nn.Module, inputs: tuple[Any, ...]) -> None:
            if inputs[0].requires_grad:
                inputs[0].register_hook(wait)

        wrap(Passes, "_back", before=hold_back)
        wrap(early_sums.EarlySums, "_ship", after=lambda _: is_through.set())
        model[1].register_forward_pre_hook(watch)
        return model


class Receiving(Apart):
    """The second stage does not compute its first micro-batch until all bytes of the second one have come."""

    def init_distributed(self, plan: Any) -> None:
        super().init_distributed(plan)
        events = Events()

        def wait(passes: Passes, current: Any, *_: Any) -> None:
            if current.stage == 1:
                events.wait((0, "F", 1, 1))

        wrap(messages, "_receive", after=lambda message: events.note(message and message[0]))
        wrap(Passes, "_on_call", before=wait)


class Pushing(Plain):
    """The gradients of the second step are not pushed until the third has had its backward pass."""

    def init_distributed(self, plan: Any) -> None:
        events = Events()

        def wait(*_: Any) -> None:
            events.note("push")
            if events.counts["push"] == 2:
                events.wait("backward", 3)

        wrap(Dist, "backward", after=lambda _: events.note("backward"))
        wrap(Servers, "push", before=wait)


class Copying(Plain):
    """The copies after a first round of two steps do not leave until the third step has had its backward pass."""

    def init_distributed(self, plan: Any) -> None:
        events = Events()
        patch.object(workers, "BACKGROUND_BYTES", 0).start()
        wrap(Dist, "backward", after=lambda _: events.note("backward"))
        if plan.join.generation == 1:
            wrap(copies, "send_pieces", before=lambda *_: events.wait("backward", 3))


class StoppingEarly(Plain):
    """Its evaluations never improve, and its copies are slow."""

    def init_distributed(self, plan: Any) -> None:
        events = Events()

        def begin(*_: Any) -> None:
            events.note("begun")
            time.sleep(0.5)

        def check(_: Any) -> None:
            assert events.counts["begun"] == events.counts["sent"] > 0

        patch.object(workers, "BACKGROUND_BYTES", 0).start()
        wrap(workers, "send_kept", before=begin, after=lambda _: events.note("sent"))
        wrap(Training, "train", after=check)

    def evaluate(self, state: Any, dist: Dist) -> dict[str, float]:
        return {"eval_loss": 1.0}
