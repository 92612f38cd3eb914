"""Records a drilled script's steps, and pauses where the drill kills the run.

All processes of a run append to one file, from which a later process learns where it resumes. ``distroml.local_cluster.drill.records``
describes the records.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import hashlib
import io
import json
import os
import re
import sys
import time
import weakref

from ..hooks.features import STEERS
from ..hooks.table import DRILL
from ..line import DIRECTORY, FILE_CLOCK, FILES
from ..workdir import events
from .rounds import Observer

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any, Protocol

    from ..hooks.imports import Imports
    from ..hooks.wrappers import Call
    from ..standby.gate import Gate

    class Rank(Protocol):
        """What the recorder needs of the process's ``Rank``."""

        own_count: Callable[[], int] | None

        @property
        def is_dry(self) -> bool: ...
        @property
        def rehearsal(self) -> object: ...
        def steps_of(self, optimizer: Any) -> int | None: ...


SAMPLED_ELEMENTS = 1024
"""The number of elements per tensor that identify a step. Only the last step reads all weights."""
CHUNK_ELEMENTS = 2**24
"""The number of elements copied from a device at a time."""
SAVE_SUFFIXES = (".bin", ".ckpt", ".distcp", ".npz", ".pkl", ".pt", ".pth", ".safetensors", ".tar")
_DISPOSABLE = re.compile(
    r"^/(dev|proc)/|/(tmp\w{8}|(pymp-|distroml-launcher-|torchinductor_)[^/]*|\.triton)(/|$)"
)
"""The paths of devices, of Python's and the launcher's temporary files, and of compilers' caches."""
POLL_S = 0.02


def install(orders: str, imports: Imports, rank: Rank, gate: Gate | None) -> Recorder:
    """Install the drill's hooks and seeds in this process, as configured by the JSON in ``orders``."""
    settings = json.loads(orders)
    DRILL.note("optimizer-step", STEERS)
    recorder = Recorder(settings, rank, "warm" if rank.rehearsal else "standby" if gate else "cold")
    imports.after("torch.optim.optimizer", recorder.watch_optimizers)
    imports.after(
        "torch.autograd", lambda module: DRILL.steer(module, "backward", recorder.backward)
    )
    if settings["stacks"]:
        imports.after("torch", recorder.watch_landmarks)
    if gate is None:
        recorder.check_saves()
    else:
        gate.on_release.append(recorder.check_saves)
    if settings["seed"] is not None:
        seed = settings["seed"] + int(os.environ.get("RANK", "0"))
        imports.after("random", lambda module: module.seed(seed))
        imports.after("numpy.random", lambda module: module.seed(seed))
        imports.after("torch", lambda module: module.manual_seed(seed))
    return recorder


class Recorder:
    """A recorder of one process's steps, which numbers them consistently across restarts."""

    def __init__(self, orders: dict[str, Any], hooks: Rank, start: str) -> None:
        self._orders, self._hooks, self._start = orders, hooks, start
        self._last_step: int = orders["steps"]
        self._is_evaluating = False
        self._written: set[str] = set()
        """The files that the script has changed in the steps that the user has asked for."""
        self._folder, self._began_ns = os.getcwd(), time.clock_gettime_ns(FILE_CLOCK)
        self._optimizers: weakref.WeakSet[Any] = weakref.WeakSet()
        self._active: dict[int, Any] = {}
        """The optimizers that have made an update. They must outlive a ``main()``, for the digest at the exit."""
        self._updated: set[int] = set()
        """The keys of the optimizers that have made an update in the current step."""
        self._step = self._depth = self._pid = self._rank = 0
        self._ranks = 1
        self._has_hook = False
        self._last_loop_step: int | None = None
        self._before: dict[str, Any] = {}
        self._update_count: int | None = None
        """The optimizers' own step count after the last update in this process."""
        self._kill_step: int | None = orders["kill_step"]
        self._missing: list[str] = []
        code = orders["code"] or os.path.join(os.environ[DIRECTORY], FILES)
        self._observer = Observer(orders["stacks"], code) if orders["stacks"] else None

    def watch_optimizers(self, module: Any) -> None:
        def add_group(add: Callable[..., Any], optimizer: Any, /, *more: Any, **named: Any) -> Any:
            if not self._has_hook:
                self._has_hook = True
                module.register_optimizer_step_pre_hook(_uncompiled(self._before_update))
            self._optimizers.add(optimizer)
            if self._observer and not _place()[0]:
                self._observer.made(optimizer)
            return add(optimizer, *more, **named)

        if hasattr(module, "register_optimizer_step_pre_hook"):  # from torch 2.0 on
            DRILL.steer(module.Optimizer, "add_param_group", add_group)

    def watch_landmarks(self, torch: Any) -> None:
        """Record the evaluations, saves and passes over the training data between steps."""

        def sets_mode(call: Call) -> None:
            is_off = call.argument(1, "mode") is False
            if is_off != self._is_evaluating and any(
                parameter.requires_grad for parameter in call.arguments[0].parameters()
            ):
                self._is_evaluating = is_off
                if is_off and self._step:
                    self.note("evaluation")

        def begins_pass(_: Call) -> None:
            if self._step and torch.is_grad_enabled() and not self._is_evaluating:
                self.note("pass")

        DRILL.observe(torch.nn.Module, "train", sets_mode)
        DRILL.observe(torch.utils.data.dataloader._BaseDataLoaderIter, "__init__", begins_pass)
        kinds = set(events.CHANGES) - {events.COMMAND, events.MKDIR}
        events.subscribe(DRILL, kinds, self._changes, is_first=True)

    def _changes(self, event: events.Event) -> None:
        """Record a save. In steps that the user has not asked for, stop before a change outside of the drill's copy."""
        path = event.path and event.real
        is_own = path.startswith(os.path.dirname(self._orders["records"]) + os.sep)
        if self._last_step == self._orders["steps"]:
            self._written.add(path)
        elif path and not (is_own or path in self._written or _DISPOSABLE.search(path)):
            self.note("outside", path)
            _await_kill()
        if self._step and path.endswith(SAVE_SUFFIXES) and event.kind != events.REMOVE:
            self.note("save")

    def note(self, kind: str, text: str = "") -> None:
        """Record an event after the latest step. A process whose state was restored has to find its step again."""
        self._write(kind, self._step, text=text)
        if kind == "restored":
            self._step, self._last_loop_step, self._update_count = 0, None, None

    def check_saves(self) -> None:
        """Record which checkpoint files are missing, before the script can change any."""
        self._missing = missing_saves(self._read(), self._folder)

    def backward(self, backward: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        """Run a backward pass, but pause for the kill first if it is due, so that no rank finishes that step."""
        is_due = self._step + 1 == self._kill_step and len(self._updated) == len(self._active)
        if is_due and not self._hooks.is_dry:
            last = self._last_loop_step
            self._reach_kill(self._marks(), None if last is None else last + 1)
        return backward(*arguments, **named)

    def _before_update(self, optimizer: Any, *_: object) -> None:
        if not self._pid:
            self._begin()
        self._depth += 1  # an optimizer may wrap another
        if self._depth == 1 and not self._hooks.is_dry:
            self._optimizers.add(optimizer)
            self._before = self._marks()

    def _begin(self) -> None:
        self._pid = os.getpid()
        self._rank, self._ranks = _place()
        # Registered this late, it runs after the hook by which a loop counts its steps.
        sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(
            _uncompiled(self._after_update)
        )
        atexit.register(self._exit)

    def _after_update(self, optimizer: Any, *_: object) -> None:
        self._depth -= 1
        if self._depth or self._hooks.is_dry:  # a rehearsal's or a discarded step does not count
            return
        self._update_count = self._count_updates()
        if self._before["optimizer_step"] is None:
            self._before["optimizer_step"] = max(0, self._update_count - 1)
        key = id(next(iter(_parameters([optimizer])), None))
        if self._observer and not self._rank:
            self._observer.updated(key, self._step + (not self._step or key in self._updated))
        # A patched script must number its steps as the unchanged one does, which has no loop that counts them.
        count = None if self._orders["is_patched"] else self._hooks.own_count
        last, loop_step = self._last_loop_step, count() if count else None
        self._active[key], self._last_loop_step = optimizer, loop_step
        if not self._step:
            self._step = self._first_step(loop_step)
        elif key in self._updated if last is None or loop_step is None else loop_step > last:
            if self._step + 1 == self._kill_step:  # no backward pass was seen to begin this step
                self._reach_kill(self._before, loop_step)
            self._step += 1
        else:  # another optimizer in the same step, or an elastic loop repeats the step
            self._updated.add(key)
            return
        self._updated = {key}
        self._write("step", self._step, loop_step=loop_step, missing=self._missing, **self._before)
        self._missing = []
        if self._step >= self._last_step:
            self._write("end", self._step, digest=self._whole_digest())
        while self._step >= self._last_step:  # until the drill ends the run, or allows more steps
            time.sleep(POLL_S)
            with io.FileIO(self._orders["last_step"]) as file:
                self._last_step = int(file.readall())

    def _first_step(self, loop_step: int | None) -> int:
        earlier = [record for record in self._read() if "sample" in record]
        if not any(record["kind"] == "kill" for record in earlier):
            return 1
        own = [record for record in earlier if record["rank"] == self._rank]
        if own:
            self._kill_step = None
        return matching_step(own, {**self._before, "loop_step": loop_step})

    def _reach_kill(self, marks: dict[str, Any], loop_step: int | None) -> None:
        self._kill_step = None
        self._write(
            "kill", self._step + 1, loop_step=loop_step, saves=self._saves_written(), **marks
        )
        if self._rank == self._orders["kill_rank"]:
            _await_kill()

    def _exit(self) -> None:
        if os.getpid() == self._pid and not self._hooks.is_dry:
            self._write("exit", self._step, digest=self._whole_digest())

    def _marks(self) -> dict[str, Any]:
        """Return the sampled weight digest and optimizer step count that identify the state at the start of a step."""
        return {
            "sample": digest(_parameters(self._optimizers), sampled=True),
            "optimizer_step": self._update_count if self._is_watched() else self._count_updates(),
        }

    def _is_watched(self) -> bool:
        """Return whether recovery in place is watching an optimizer's state.

        Reading the state then would force a copy of it in every step.
        """
        return any("state" not in vars(optimizer) for optimizer in self._optimizers)

    def _count_updates(self) -> int:
        return max(filter(None, map(self._hooks.steps_of, self._optimizers)), default=0)

    def _whole_digest(self) -> str:
        gc.collect()  # whether a discarded optimizer counts must not depend on chance
        return digest(_parameters(self._optimizers), sampled=False)

    def _saves_written(self) -> dict[str, int]:
        paths = (
            os.path.join(folder, name)
            for folder, _, names in os.walk(self._folder)
            for name in names
            if name.endswith(SAVE_SUFFIXES)
        )
        times = {os.path.relpath(path, self._folder): _modified_ns(path) for path in paths}
        return {path: at_ns for path, at_ns in times.items() if at_ns > self._began_ns}

    def _read(self) -> list[dict[str, Any]]:
        with open(self._orders["records"], "rb") as file:
            return [json.loads(line) for line in file.read().split(b"\n")[:-1]]

    def _write(self, kind: str, step: int, **fields: object) -> None:
        fields.update(kind=kind, step=step, at_ns=time.time_ns())
        fields.update(pid=os.getpid(), rank=self._rank, ranks=self._ranks, start=self._start)
        # A file from open() would be mistaken for a log of the script, which a recovery rewinds.
        with io.FileIO(self._orders["records"], "a") as file:
            file.write(json.dumps(fields).encode() + b"\n")


def matching_step(earlier: list[dict[str, Any]], marks: dict[str, Any]) -> int:
    """Return the step among the ``earlier`` records whose starting state best matches ``marks``, or 1 if none exist.

    The weights decide. Counters break ties, as after a step with a learning rate of 0, and are the fallback if a
    checkpoint rounds the weights.
    """

    def likeness(record: dict[str, Any]) -> tuple[int, ...]:
        names = ("sample", "optimizer_step", "loop_step")
        return (*(record[name] == marks[name] for name in names), -record["step"])

    return int(max(earlier, key=likeness)["step"]) if earlier else 1


def missing_saves(records: list[dict[str, Any]], folder: str) -> list[str]:
    """List the saves that existed at the kill, and are now gone or older."""
    return [
        path
        for record in records
        for path, modified_ns in record.get("saves", {}).items()
        if _modified_ns(os.path.join(folder, path)) < modified_ns
    ]


def digest(tensors: Iterable[Any], *, sampled: bool) -> str:
    """Hash this rank's part of some tensors, in any order. The result is empty if they cannot be read."""
    try:
        hashes = sorted(_hash(tensor, sampled=sampled) for tensor in tensors)
    except Exception as error:  # a subclass of Tensor may refuse anything
        if not sampled:
            sys.stderr.write(f"distroml: the drill cannot read the weights: {error!r}\n")
        return ""
    return hashlib.sha256(b"".join(hashes)).hexdigest() if hashes else ""


def _hash(tensor: Any, *, sampled: bool) -> bytes:
    tensor = tensor.detach()
    flat = (tensor.to_local() if hasattr(tensor, "to_local") else tensor).reshape(-1)
    if sampled:
        flat = flat[:: flat.numel() // SAMPLED_ELEMENTS | 1]
    hashed = hashlib.sha256()
    for start in range(0, flat.numel(), CHUNK_ELEMENTS):
        part = flat[start : start + CHUNK_ELEMENTS].cpu().contiguous()
        if not part.untyped_storage().data_ptr():
            raise TypeError(f"a {type(part).__name__} has no memory of its own")
        hashed.update(ctypes.string_at(part.data_ptr(), part.numel() * part.element_size()))
    return hashed.digest()


def _parameters(optimizers: Iterable[Any]) -> list[Any]:
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    return list(
        {id(parameter): parameter for group in groups for parameter in group["params"]}.values()
    )


def _uncompiled(hook: Callable[..., None]) -> Callable[..., None]:
    """Prevent ``torch.compile`` from tracing ``hook``. On torch 2.0, which cannot, return it unchanged."""
    compiler = getattr(sys.modules["torch"], "compiler", None)
    return compiler.disable(hook) if compiler else hook


def _place() -> tuple[int, int]:
    """Return the rank and world size. Only torch knows them if the script spawns its own ranks."""
    distributed: Any = sys.modules["torch.distributed"]
    if distributed.is_available() and distributed.is_initialized():
        return distributed.get_rank(), distributed.get_world_size()
    return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


def _modified_ns(path: str) -> int:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0


def _await_kill() -> None:
    """Wait for the drill's SIGKILL, which comes at the latest when the drill ends."""
    while True:
        time.sleep(60)
