"""The hooks by which a script's process automatically reports its steps, saves and rendezvous."""

from __future__ import annotations

import _thread
import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import sys
import time

from . import callers, launchers, line
from .evidence import appends, collectives, crashes, exceptions, nccl_watchdog, stacks
from .hooks import switches, table
from .hooks.imports import Imports
from .hooks.table import RENDEZVOUS, SAVES, STEPS
from .in_place import loading
from .line import Line
from .workdir import events, renames
from .workdir.boundaries import Boundaries
from .workdir.resume_option import ResumeOption
from .workdir.undo.recording.creations import Creations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any, NoReturn

    from .evidence.watching.replicas.groups import Ranks
    from .evidence.watching.watch import Watch
    from .hooks.listing import Listing
    from .in_place.originals import Guard
    from .line import Told
    from .sources import Sources
    from .standby.gate import Gate
    from .standby.rehearsal import Rehearsal
    from .standby.sandbox import Sandbox
    from .workdir.distributed.checkpoint_calls import CheckpointCalls
    from .workdir.events import Event
    from .workdir.undo.recorder import Recorder
    from .workdir.undo.recording.fresh_view import FreshView
    from .workdir.unread_saves import UnreadSaves

MAX_UNTOLD_STEPS = 16
_TRAINERS = ("transformers.trainer", "lightning.pytorch.", "pytorch_lightning.")
_FRAMEWORKS = (*_TRAINERS, "accelerate.")
_NEEDED_AT_RELEASE = (
    "ctypes",
    "fcntl",
    "glob",
    "pickletools",
    "shlex",
    "struct",
    "typing",
    "weakref",
    "zlib",
)
"""The modules that a standby process imports first, since its release may interrupt the script's import of one."""
current: Rank | None = None
"""This process's rank, if a worker started it."""


def install() -> None:
    """Install all hooks if a worker started this process. Called once at interpreter startup."""
    global current
    directory = os.environ.get(line.DIRECTORY)
    if not directory:
        return
    is_standby = line.GATE in os.environ
    if not is_standby and line.SANDBOX not in os.environ and line.is_left_running(directory):
        return  # no worker listens, and no recovery will need what the hooks record
    for name in switches.turned_off(os.environ.get(switches.VARIABLE, "")):
        table.FEATURES[name].is_on = False
    if is_standby and not table.STANDBY.is_on:
        os._exit(1)  # the worker could not see the setting; nothing would hold the script back
    if table.STACKS.is_on:
        stacks.install(directory)
        atexit.register(stacks.leave_last_dump, directory)
        table.STACKS.note("stack-signals")
    renames.install()
    pipe, imports = Line(directory), Imports(os.path.join(directory, line.IMPORTS))
    events.install(imports)
    boundaries = Boundaries(directory)  # it reads a file, at which the fence would stop
    has_edits = boundaries.external and table.EDITS.is_on  # nobody edits submitted code
    sources = _sources(pipe) if has_edits else None
    crashes.install(directory, imports)
    current = Rank(directory, pipe, imports, boundaries, sources)
    gate = current.stand_by() if is_standby else None
    if line.SANDBOX in os.environ:
        current.sandbox.join()
    current.watch(imports, directory)
    atexit.register(current.loop_ended)  # first, so that it runs after a loop's own handler
    if gate is None:
        current.guard_files(directory)
    else:
        gate.on_release.append(lambda: current.guard_files(directory))
        if line.IN_PLACE in os.environ:
            # The frameworks call gc.collect() before they train, and survivors would wait while it walks all imports.
            gate.on_release.append(gc.freeze)
            # Python would not finalize the script's frozen globals, and so not flush the files among them.
            atexit.register(gc.unfreeze)
    if line.LAUNCHER in os.environ and gate is None:
        from . import streams

        streams.copy_to_log(directory)
    if (orders := os.environ.get(line.DRILL)) and table.DRILL.is_on:
        from .drill import recorder

        current.tell_drill = recorder.install(orders, imports, current, gate).note
    imports.install()
    pipe.tell("Started", os.getpid())
    if sources is not None:
        sources.install()
        if gate is None:
            sources.begin()
        else:
            gate.edited_code = sources.edited
            gate.on_release.append(sources.begin)
    if os.environ.get(line.MARKS) and table.MARKS.is_on:
        from .hooks import marks

        marks.install(boundaries.working_directory(), imports)
    if gate is not None:
        import signal

        # A release may be pending already, and would have skipped what has been added to ``on_release`` since.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGURG])


def _sources(pipe: Line) -> Sources | None:
    from .sources import Sources

    try:
        return Sources(pipe.tell)
    except OSError:  # the current directory is gone
        return None


class Rank:
    """The hooks in one script process, and its reports to the worker."""

    def __init__(
        self,
        directory: str,
        pipe: Line,
        imports: Imports,
        boundaries: Boundaries,
        sources: Sources | None = None,
    ) -> None:
        self._directory, self._line, self._imports = directory, pipe, imports
        self._boundaries, self.tell = boundaries, pipe.tell
        self.has_saved, self.keep_saves = boundaries.has_saved, boundaries.keep
        self.is_saving_in_background = boundaries.is_saving_in_background
        self.step_committed = boundaries.end_save
        self._gate: Gate | None = None
        self._rehearsal: Rehearsal | None = None
        self._sandbox: Sandbox | None = None
        pipe.is_dry = lambda: self.is_dry
        self.sources = sources
        self._exceptions = exceptions.Reporter(pipe, self._is_held)
        self._stepped: set[int] = set()
        """The optimizers that took part in the present step."""
        self._trainer: tuple[int, int] | None = None
        """The pid and thread id that made the latest optimizer step."""
        self._guard: Guard | None = None
        self._unread: UnreadSaves | None = None
        self._recorder: Recorder | None = None
        self._creations = Creations()
        self._fresh_view: FreshView | None = None
        self._watch: Watch | None = None
        self._listing: Listing | None = None
        self._resume_option: ResumeOption | None = None
        self._checkpoint_calls: CheckpointCalls | None = None
        self._has_caught_up = self._is_saving = False
        self._before_meeting: list[Callable[[], None]] | None = []
        self._unreported_steps: list[tuple[float, int | None, int]] = []
        """The first optimizer steps, unreported because the script's loop counts steps itself.

        They are sent if recovery in place is disabled before the first step boundary.
        """
        self._risks: dict[str, Told] = {}
        """The active obstacles by reporting source, oldest first."""
        self.has_stored_marks = False
        """Whether some imported code has been marked from the project's file."""
        self.own_count: Callable[[], int] | None = None
        self.tell_drill: Callable[[str, str], None] = lambda kind, text: None
        """Records the outcome of a rollback in a drill. ``local_cluster.drill.records`` has the kinds."""

    @property
    def is_dry(self) -> bool:
        """Whether the script's steps are being discarded, in a rehearsal or after a failure."""
        return self._sandbox is not None and self._sandbox.is_active

    @property
    def takes_snapshots(self) -> bool:
        return table.MEMORY.is_on

    @property
    def sandbox(self) -> Sandbox:
        if self._sandbox is None:
            from .standby.sandbox import Sandbox

            self._sandbox = Sandbox(
                self._directory, self._imports, self.refuse, self.is_saving_in_background
            )
        return self._sandbox

    @property
    def rehearsal(self) -> Rehearsal | None:
        """The gate of a standby process that rehearses, until it is released."""
        return self._rehearsal if self._is_held() else None

    def stand_by(self) -> Gate:
        """Keep this process from having any effect until its worker releases it, and return its gate."""
        try:
            from .standby.fence import Fence
            from .standby.gate import Gate
            from .standby.rehearsal import Rehearsal

            for name in _NEEDED_AT_RELEASE:
                with contextlib.suppress(ImportError):
                    __import__(name)
            place = self._directory, int(os.environ.pop(line.GATE)), self._line, self._imports
            if os.path.exists(os.path.join(self._directory, line.RECORDING)):
                self._gate = self._rehearsal = Rehearsal(*place, self.sandbox)
            else:
                self._gate = Gate(*place)
                self._gate.close()
                Fence(self._gate, self._imports).install()
        except BaseException:
            sys.excepthook(*sys.exc_info())
            os._exit(1)  # or Python would run the script unfenced, next to the active rank
        return self._gate

    def write_recording(self, recording: bytes) -> None:
        """Write what a rehearsal needs: a line with the files from the hub, and then the recording."""
        from .standby.hub_files import taken

        with callers.Unseen(), open(os.path.join(self._directory, line.RECORDING), "wb") as file:
            file.writelines([json.dumps(sorted(taken)).encode(), b"\n", recording])

    def resume_after(self, await_release: Callable[[], dict[str, str]]) -> None:
        """Wait as a survivor that has discarded its step, and then become a rank of the next generation."""
        self._line.tell("Warm")
        self._imports.set_variables(await_release())
        self.sandbox.leave()
        self._stepped.clear()
        self._is_saving = False

    def refuse(self, obstacle: Told) -> NoReturn:
        self.tell("Refuses", obstacle)
        os._exit(1)  # the script could catch an error, and its exit handlers could have effects

    def _is_held(self) -> bool:
        return self._gate is not None and self._gate.holds

    def watch(self, imports: Imports, directory: str) -> None:
        """Install the hooks of the features that are on, or arrange for that when their libraries are imported."""
        # Removed, since the script's own children are no ranks.
        if os.environ.pop(line.LIST_HOOKS, "").lower() in ("1", "true"):
            self._list_hooks()
        if table.WATCH.is_on:
            imports.after("torch", functools.partial(self._watch_training, imports))
        self._exceptions.install(imports)
        if SAVES.is_on:
            imports.after(
                "torch.distributed", lambda _: self._watch_checkpoints(imports, directory)
            )
        if STEPS.is_on:
            imports.after("torch.optim.optimizer", self._watch_optimizers)
        if table.COMPILE_CACHE.is_on:
            imports.after("torch._inductor.codecache", self._watch_compiler)
            imports.after("triton.runtime.cache", self._watch_triton)
        if table.REHEARSAL.is_on and line.REHEARSES in os.environ:
            imports.after("huggingface_hub.file_download", _watch_hub)
        if line.BATCH_RANKS in os.environ and table.MEMORY.is_on:
            imports.after("torch", lambda _: importlib.import_module(os.environ[line.FRONTS]).widen_batches())  # fmt: skip
        self.watch_saves()
        may_restart = self._gate is not None or line.RESTART in os.environ
        if may_restart and line.LAUNCHER in os.environ and table.SET_ASIDE.is_on:
            self._resume_option = ResumeOption(imports)
        for module, name, around in (
            ("torch.distributed.distributed_c10d", "init_process_group", self._meet),
            ("torch.distributed.rendezvous", "_create_c10d_store", _create_store),
            ("torch.distributed.launcher.api", "launch_agent", launchers.launch_agent),
        ):
            imports.after(module, functools.partial(RENDEZVOUS.steer, name=name, around=around))
        imports.after(
            "jax._src.distributed",
            lambda module: RENDEZVOUS.steer(
                getattr(module, "State", None), "initialize", _initialize_jax
            ),
        )
        imports.after("trl.scripts.utils", launchers.watch_trl)
        for framework in ("jax", "tensorflow"):  # they have their own rendezvous
            imports.after(framework, lambda _: self._line.tell("Met"))
        loading.watch(imports, self._boundaries, self.falls_back)

    def guard_files(self, directory: str) -> None:
        """Start tracking this process's writes. In a replacement process and its children, back up files for later
        undo.
        """
        self._boundaries.begin_journal()
        if line.LAUNCHER in os.environ:
            appends.watch(self._line)
        self._creations.install()
        generation = os.environ.get(line.FROM_MEMORY)
        if generation and table.UNDO.is_on:  # before the next guard, which empties files
            (recorder := self._record_changes(int(generation))).begin_setup()
            if line.HIDES_FILES in os.environ:
                from .workdir.undo.recording.fresh_view import FreshView

                self._fresh_view = FreshView(recorder)
        if state := os.environ.get(line.STATE_DIR):
            from .workdir.external.state_folder import StateFolder

            StateFolder(state).install()
        if self._resume_option is not None and line.RESTART in os.environ:
            self._guard_unread_saves(directory, self._resume_option)
        if line.IN_PLACE in os.environ:
            from .in_place.removals import Removals

            Removals(directory, os.environ.get("RANK", "0")).install()
        if began_ns := os.environ.get(line.JOINS):
            from .in_place.originals import Guard, Originals
            from .workdir import open_files
            from .workdir.undo.aside import Aside
            from .workdir.undo.segments import Run

            folder, notes = (
                os.path.realpath(os.path.join(directory, path))
                for path in (line.FILES, line.ORIGINALS)
            )
            originals = Originals(folder, notes)
            if external := self._boundaries.external:
                run = Run(os.path.join(directory, "..", ".."))
                start = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")) + 1
                aside = Aside(run, external["folder"], start, is_external=True)
                originals = Originals(external["folder"], external["originals"], notes, aside)
            seen_as = self._boundaries.working_directory()
            over = os.path.join(directory, line.CAUGHT_UP)
            self._guard = Guard(originals, seen_as, int(began_ns), over)
            if open_files.current is not None:
                open_files.current.divert_shared_logs()

    def undo_log(self, generation: int) -> Recorder | None:
        """Return the recorder of this process's changes to files, for a script that has come to its loop."""
        os.environ.pop(line.FROM_MEMORY, None)
        self._show_files()
        if not table.UNDO.is_on:
            return None
        if self._recorder is not None and self._recorder.generation < generation:
            self._recorder.outlive(generation)
        return self._recorder or self._record_changes(generation)

    @property
    def has_undo_log(self) -> bool:
        return self._recorder is not None

    def has_hidden_files(self, generation: int) -> bool:
        """Return whether a generation's setup has not seen the run's own files, so that it has loaded none of its saves."""
        return self._fresh_view is not None and self._fresh_view.generation == generation

    def _show_files(self) -> None:
        os.environ.pop(line.HIDES_FILES, None)
        if self._fresh_view is not None:
            self._fresh_view.end()

    def _record_changes(self, generation: int) -> Recorder:
        from .workdir.undo.recorder import Recorder

        folder, is_external = self._boundaries.working_directory(), bool(self._boundaries.external)
        self._recorder = Recorder(
            os.environ[line.DIRECTORY], folder, generation, self._creations, is_external=is_external
        )
        self._recorder.changes.before_taking = self._keep_if_unread
        self._recorder.install(self._imports)
        return self._recorder

    def _keep_if_unread(self, path: str) -> None:
        if self._unread is not None:
            self._unread.removes(path)

    def _guard_unread_saves(self, directory: str, option: ResumeOption) -> None:
        from .workdir.unread_saves import UnreadSaves

        folder, orders = self._boundaries.working_directory(), json.loads(os.environ[line.RESTART])
        self._unread = UnreadSaves(directory, folder, orders, self._line, option.advice)
        if line.JOINS in os.environ or line.AMONG_SURVIVORS in os.environ:
            self._unread.resumes_from_memory()
            self._unread.is_paused = line.JOINS in os.environ  # what its setup changes is put back
        self._unread.install()

    def caught_up(self) -> None:
        """Report a step boundary with the job's state. In a newcomer, undo what its setup has done to existing files."""
        if self._has_caught_up or line.IN_PLACE not in os.environ:
            return
        self._has_caught_up = True
        if self._guard is not None:
            os.environ.pop(line.JOINS, None)
            self._guard.end()
            if self._unread is not None:
                self._unread.is_paused = False
        self._boundaries.watch_saves()
        self._line.tell("CaughtUp", self._own_step())

    def loop_ended(self) -> None:
        self._boundaries.watch_saves(watches=False)

    def falls_back(self, obstacle: Told) -> None:
        self.loop_ended()
        step = self._own_step() if self._has_caught_up else None
        self._line.tell("FallsBack", obstacle, step)
        while self._unreported_steps and not self._has_caught_up:
            self._line.tell("Stepped", *self._unreported_steps.pop(0))

    def at_risk(self, source: str, obstacle: Told | None) -> None:
        before = self._oldest_risk()
        if obstacle:
            self._risks[source] = obstacle
        else:
            self._risks.pop(source, None)
        if (oldest := self._oldest_risk()) != before:
            self._line.tell("AtRisk", oldest)

    def _oldest_risk(self) -> Told | None:
        return next(iter(self._risks.copy().values()), None)  # other threads may report too

    def note_miss(self) -> None:
        """Tell a drill if something has kept the snapshot of the present step from being taken."""
        if isinstance(risk := self._oldest_risk(), dict):
            self.tell_drill("missed", risk["reason"])

    def is_at_risk(self, *but_for: str) -> bool:
        """Return whether an ``at_risk`` report of any other source is still active."""
        return bool(self._risks.copy().keys() - {*but_for})

    def begins_loop(self) -> bool:
        """Announce a loop that restarts from memory, and return ``takes_snapshots``. A standby process blocks here."""
        if self.takes_snapshots:
            self._wait("begins its steps")
            self._line.tell("InMemory", 0)
        return self.takes_snapshots

    def count_steps(self, completed: Callable[[], int] | None) -> None:
        """Let the script's loop count steps instead of the optimizer hooks, or stop that with None."""
        self.own_count = completed
        if completed is None and self._watch is not None:
            self._watch.checks.looks.lose_count()

    def compare_again(self) -> None:
        """Have the next steps compared with those of the other ranks, which must all call this at the same step."""
        if self._watch is not None:
            self._watch.checks.begin()

    def stop_comparing(self) -> None:
        if self._watch is not None:
            self._watch.checks.stop()

    @property
    def is_watched(self) -> bool:
        return self._watch is not None

    def summed_replicas(self, parameters: dict[int, Any]) -> tuple[dict[Ranks, list[int]], bool]:
        """Return the keys of those parameters that groups of ranks keep equal by summing, and whether they still do so."""
        if self._watch is None or not table.REPLICAS.is_on:
            return {}, False
        return self._watch.checks.looks.summed_replicas(parameters)

    def show_inputs(self, listener: Callable[[object], None] | None) -> None:
        """Pass the arguments of each forward pass of the training through DDP or FSDP2 to ``listener``."""
        if self._watch is not None:
            self._watch.checks.on_inputs = listener

    def first_bad_loss(self) -> int | None:
        """Return the step since which this rank's loss has not been finite, if there is one."""
        return None if self._watch is None else self._watch.first_bad_loss()

    def show_backward_passes(self, listener: Callable[[Any], None] | None) -> None:
        """Have ``listener`` called with the roots of each backward pass before it begins."""
        if self._watch is not None:
            self._watch.on_backward = listener

    def show_pending(self, pending: Callable[[], tuple[int, bool] | None]) -> None:
        """Have stack dumps include the exchanges of a recovery in place, which torch does not record."""
        collectives.pending_in_place = pending

    def steps_of(self, optimizer: Any) -> int | None:
        """Return an optimizer's own step count, including restored steps, or None if it has none, like SGD."""
        try:
            return max(int(state["step"]) for state in optimizer.state.values() if "step" in state)
        except Exception:  # its state may be anything
            return None

    def loop_resumes(self, step: int) -> None:
        if self._unread is not None and step:
            self._unread.resumes_from_memory()
        self._line.tell("Counted", time.monotonic(), step, False)
        self._boundaries.watch_saves()

    def loop_stepped(self, step: int) -> None:
        self._boundaries.end_save()
        self._line.tell("Counted", time.monotonic(), step, True)

    def await_saves(self) -> None:
        """Wait until a restart would find what this rank has saved in its completed steps."""
        if not self._boundaries.saves.paths:  # a save in the background would stall the training
            self._boundaries.await_agreement()

    def snapshot_taken(self, every: int, rereading_s: float, *, is_estimate: bool) -> None:
        """Report a memory snapshot, the steps until the next, and how long a restart would read data to reach it."""
        self._line.tell("InMemory", every, round(rereading_s), is_estimate)

    def log(self, values: dict[str, float], step: int | None) -> None:
        self._wait("logs metrics")
        if step is None:
            step = self._own_step()
        for name, value in values.items():
            self._line.tell("Logged", step, name, repr(value))  # JSON has no NaN

    def saved(self) -> None:
        self._wait("declares a save")
        if self.is_dry:
            return
        self._is_saving = False
        self._line.tell("Declared", time.time_ns(), self._own_step())
        self._boundaries.declare()

    def _own_step(self) -> int | None:
        return None if self.own_count is None else self.own_count()

    def _wait(self, before: str) -> None:
        if self._gate is not None:
            self._gate.wait(before)

    def before_meeting(self, function: Callable[[], None]) -> None:
        """Call a function just before this rank first meets the others, or now if it has."""
        if self._before_meeting is None:
            function()
        else:
            self._before_meeting.append(function)

    def _meet(self, meet: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        self._wait("calls init_process_group")
        self._line.tell("Meets")
        functions, self._before_meeting = self._before_meeting, None
        for function in functions or ():
            function()
        collectives.switch_on()
        nccl_watchdog.shorten()
        launchers.note_rank()
        if os.environ.get("JAX_NUM_PROCESSES", "1") != "1" and _is_started_by_script():
            sys.stderr.write(
                "distroml: this script starts its own ranks, and each worker runs all of them; you probably want --workers 1\n"
            )
        if line.REHEARSES in os.environ and "distroml" in sys.modules:
            meet = _with_detachable_groups(meet)
        try:
            return meet(*arguments, **named)
        finally:
            self._line.tell("Met")

    def _watch_checkpoints(self, imports: Imports, directory: str) -> None:
        from .workdir.distributed.checkpoint_calls import CheckpointCalls

        def on_save() -> int | None:
            self._wait("saves a checkpoint")
            self._note_save()
            return self._own_step()

        self._checkpoint_calls = CheckpointCalls(directory, self._line, self._boundaries, on_save)
        self._checkpoint_calls.watch(imports)

    def _is_in_checkpoint_call(self) -> bool:
        return self._checkpoint_calls is not None and self._checkpoint_calls.is_in_call

    def watch_saves(self) -> None:
        """Report the script's saves and loads."""
        saves = self._saves, self._has_saved, self._save_failed
        events.subscribe(SAVES, [events.SAVE], *saves, steers=True, in_sandbox=True)
        events.subscribe(SAVES, [events.LOAD], after=self._has_loaded)

    def _saves(self, event: Event) -> None:
        if self.is_dry:
            return
        self._note_save()  # also for a save into memory, which Lightning then writes by itself

    def _has_saved(self, event: Event) -> None:
        if self.is_dry or (status := events.status_of(event.path or event.given)) is None:
            return
        self._boundaries.has_written()
        # A save in the background is of an earlier step than the present one.
        is_present = self._trainer in (None, _own_thread()) and not self._is_in_checkpoint_call()
        if is_present and event.name == "torch.serialization.save":
            self._line.tell("Saved", status.st_mtime_ns, self._own_step())

    def _save_failed(self, event: Event) -> None:
        self._exceptions.write_failed(event.path or event.given)

    def _has_loaded(self, event: Event) -> None:
        is_own = event.name == "torch.serialization.load" and not self._is_in_checkpoint_call()
        if is_own and (status := events.status_of(event.path or event.given)):
            self._line.tell("Loaded", status.st_mtime_ns)

    def _note_save(self) -> None:
        if not self._is_saving and self._trainer == _own_thread():
            self._is_saving = True
            self._line.tell("SaveBegins", time.clock_gettime_ns(line.FILE_CLOCK), self._own_step())
            if self._watch is not None:
                self._watch.saves()

    def _watch_training(self, imports: Imports, torch: Any) -> None:
        from .evidence.watching import watch

        self._watch = watch.install(torch, imports, self._line, self._own_step, self._is_training)

    def _is_training(self) -> bool:
        """Return whether an optimizer's step would be one of the training. A checkpoint's call may make one too."""
        return not (self.is_dry or self._is_in_checkpoint_call())

    def _list_hooks(self) -> None:
        from .hooks.listing import Listing

        self._listing = Listing()
        atexit.register(self._listing.show, "at its end")

    def _watch_compiler(self, codecache: Any) -> None:
        from .compiled import cache

        cache.watch(self._directory, self._is_plain_standby, codecache)

    def _watch_triton(self, cache: Any) -> None:
        from .compiled import kernels

        kernels.watch(self._directory, self._is_plain_standby, cache)

    def _is_plain_standby(self) -> bool:
        return self._is_held() and not self._rehearsal

    def _watch_optimizers(self, module: Any) -> None:
        if hasattr(module, "register_optimizer_step_post_hook"):  # from torch 2.0 on
            module.register_optimizer_step_post_hook(self._after_step)
            STEPS.note("optimizer-step")

    def _after_step(self, optimizer: Any, *_: object) -> None:
        if not _is_compiling():
            STEPS.safely(self._count_step, optimizer)

    def _count_step(self, optimizer: Any) -> None:
        """Count a training step after an optimizer step.

        Several optimizers may share one training step. A new one starts when any of them steps again.
        """
        if not self._is_training():
            return
        is_first = not self._stepped
        if is_first or id(optimizer) in self._stepped:
            self._stepped.clear()
            self._trainer = _own_thread()
            self._wait("trains")
            if is_first:
                now_ns = time.clock_gettime_ns(line.FILE_CLOCK)
                shape = _needs_resume_argument(), _has_framework(), _library_to_mark()
                self._line.tell("Trains", now_ns, *shape)
                launchers.note_rank()
                if self._recorder is not None and line.FROM_MEMORY in os.environ:
                    self._recorder.trains_in_setup()
                    self._show_files()
            if self._is_saving:
                self._is_saving = False
                self._line.tell("SaveEnds", time.time_ns())
            if self._unread is not None:
                table.SET_ASIDE.safely(self._unread.stepped)
            self._tell_step(self.steps_of(optimizer) if is_first else None)
            self._boundaries.pass_one()
        if self._watch is not None:
            self._watch.stepped(optimizer, is_new=not self._stepped)
        self._stepped.add(id(optimizer))
        if is_first and self._listing is not None:
            self._listing.show("at its first step")

    def _tell_step(self, number: int | None) -> None:
        fields = (time.monotonic(), number, os.getpid())
        if self.own_count is None:
            self._line.tell("Stepped", *fields)
        elif len(self._unreported_steps) < MAX_UNTOLD_STEPS:
            self._unreported_steps.append(fields)


def _own_thread() -> tuple[int, int]:
    return os.getpid(), _thread.get_ident()


def _needs_resume_argument() -> bool:
    """Return whether Hugging Face's Trainer runs this step in a script without ``get_last_checkpoint``."""
    in_trainer = False
    for frame in callers.frames():
        if callers.module_of(frame) == "transformers.trainer":
            in_trainer = True
        elif "get_last_checkpoint" in (*frame.f_globals, *frame.f_code.co_names):
            return False
    return in_trainer


def _has_framework(prefixes: tuple[str, ...] = _FRAMEWORKS) -> bool:
    """Return whether Trainer, Lightning's Trainer or Accelerate makes this step."""
    return any(callers.module_of(frame).startswith(prefixes) for frame in callers.frames())


def _library_to_mark() -> str:
    """Return the installed package whose loop makes this step, unless that is a loop which ``--in-place`` protects."""
    return "" if _has_framework(_TRAINERS) else STEPS.safely(callers.library_with_loops) or ""


def _with_detachable_groups(meet: Callable[..., Any]) -> Callable[..., Any]:
    with contextlib.suppress(Exception):  # it may have another version of DistroML, or of torch
        meet = importlib.import_module(os.environ[line.FRONTS]).with_detachable_groups(meet)
    return meet


def _is_started_by_script() -> bool:
    import multiprocessing

    return line.is_under_torchrun() or multiprocessing.parent_process() is not None


def _create_store(
    create: Callable[..., Any], host: str, port: int, *more: Any, **named: Any
) -> Any:
    """Connect to the worker's c10d store, or let a script that chose another port host its own there."""
    store_host, _, store_port = os.environ.get("DISTROML_STORE", "").rpartition(":")
    is_endpoint = str(port) == os.environ.get(line.ENDPOINT_PORT) and not line.is_under_torchrun()
    variables = {}
    if str(port) == store_port or (is_endpoint and store_port):
        host, port = store_host.strip("[]"), int(store_port)  # also if the script says "localhost"
        # From torch 2.14 on, rank 0 hosts a store at any address that these variables do not name.
        variables = {"MASTER_ADDR": host, "MASTER_PORT": store_port}
    elif not line.is_under_torchrun():
        os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "False"
    with _with_variables(**variables):
        return launchers.without_earlier_keys(create(host, port, *more, **named))


@contextlib.contextmanager
def _with_variables(**variables: str) -> Iterator[None]:
    """Set environment variables for a block, and then restore the script's own values."""
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables.keys() - before.keys():
            os.environ.pop(name, None)
        os.environ.update(before)


def _initialize_jax(
    initialize: Callable[..., Any],
    state: object,
    coordinator_address: str | None = None,
    num_processes: int | None = None,
    process_id: int | None = None,
    *more: Any,
    **named: Any,
) -> Any:
    """Pass the rank and world size to JAX, which by itself reads them only from schedulers like Slurm."""
    if line.LAUNCHER in os.environ:  # torchrun sets no variables for JAX
        return initialize(state, coordinator_address, num_processes, process_id, *more, **named)
    count = int(os.environ["JAX_NUM_PROCESSES"]) if num_processes is None else num_processes
    own = int(os.environ["JAX_PROCESS_ID"]) if process_id is None else process_id
    return initialize(state, coordinator_address, count, own, *more, **named)


def _watch_hub(file_download: Any) -> None:
    from .standby import hub_files

    hub_files.watch(file_download)


def _is_compiling() -> bool:
    torch: Any = sys.modules.get("torch")

    return (
        hasattr(getattr(torch, "compiler", None), "is_compiling") and torch.compiler.is_compiling()
    )
