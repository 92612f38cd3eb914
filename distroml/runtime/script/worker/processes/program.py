"""One start of a script: its process, with the files through which it and its worker communicate."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import signal
import subprocess
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from distroml.common.host import open_files
from distroml.common.host.process_tree import descendants_of
from distroml.common.text.losses import MAX_KINDS
from distroml.errors import InvalidSpec
from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.model.layout.script_facts import Resizing
from distroml.model.layout.script_plan import Front, Observed
from distroml.runtime.script.inside import fronts
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.sources import MAX_FILES
from distroml.runtime.script.inside.injected.streams import identity
from distroml.runtime.script.worker.processes.descendants import (
    descendants,
    die_with_parent,
    is_expendable,
    send,
    set_expendable,
)
from distroml.runtime.script.worker.processes.generation_lock import GenerationLock
from distroml.runtime.script.worker.processes.launcher_link import LogFiles
from distroml.runtime.script.worker.processes.same_path import View
from distroml.runtime.script.worker.processes.standby import warned
from distroml.runtime.script.worker.processes.standby.priority import MAX_YIELDING_S, Yielding
from distroml.runtime.script.worker.processes.torchrun_env import LATE, OF_PLACE
from distroml.runtime.script.worker.progress import pipe
from distroml.runtime.script.worker.progress.pipe import Held, Imported, News, ProgressPipe
from distroml.spec.scripts import rehearsal_delay_s

_STARTUP: Final = str(Path(line.__file__).with_name("startup"))
_ERROR_FILE: Final = "TORCHELASTIC_ERROR_FILE"
_RESTART_COUNT: Final = "TORCHELASTIC_RESTART_COUNT"
_REHEARSED: Final = ("MASTER_ADDR", "MASTER_PORT", _RESTART_COUNT)
_PYTHON: Final = re.compile(r"python[\d.]*t?\Z")


class Launch(Struct, frozen=True):
    """The command, environment and directory of a script, without the settings of a specific generation."""

    command: list[str]
    environment: dict[str, str]
    folder: Path
    has_late_words: bool = False
    """Whether arguments may be added to the command when it starts (``on_restart``)."""
    mounted: View | None = None
    """The process's view of ``folder``, or None if it sees the real path."""
    locks: tuple[int, ...] = ()
    """Inherited lock descriptors, which keep the GPU locked until the process exits, even without its worker."""
    streams: tuple[int, ...] = ()
    """The descriptors of the launcher's stdin, stdout and stderr, under ``distroml-run``."""
    is_placed: bool = True
    """Whether ``environment`` has the variables of the rank's place."""
    of_place: tuple[str, ...] = OF_PLACE
    """The names of these variables."""
    ignored_signals: tuple[int, ...] = ()
    of_size: tuple[str, ...] = ()
    """The variables of the place that follow the number of ranks, if that may change."""

    @property
    def view(self) -> View:
        return self.mounted or View(self.folder, self.folder)

    @property
    def runs_python(self) -> bool:
        """Whether the command runs Python directly.

        A shell script that ends with ``exec python`` does not count, because its earlier effects cannot be fenced.
        """
        first = _first_line(self) or b""
        named = first.decode(errors="replace").split()[:3] if first.startswith(b"#!") else []
        return any(_PYTHON.match(os.path.basename(word)) for word in (self.command[0], *named))

    def unplaced(self) -> Launch:
        """Return the launch of a spare's process that can become any rank with this local rank."""
        known = {
            name: value for name, value in self.environment.items() if name not in self.of_place
        }
        return msgspec.structs.replace(self, environment=known, is_placed=False)

    def without(self, names: tuple[str, ...]) -> Launch:
        """Return the launch of a standby process that learns these variables only at its release."""
        return msgspec.structs.replace(self, of_place=names).unplaced() if names else self


class StandbyOrders(Struct, frozen=True, kw_only=True):
    """The settings of a standby process, read by ``injected.standby``."""

    command: list[str]
    code: list[str] = []
    """Files in the folder that were submitted."""
    has_late_words: bool = False
    late: tuple[str, ...] = LATE
    log: int = -1
    """The descriptor to which the process's output goes once it is released."""
    imports: int = -1
    """The descriptor of the file that lists the running script's imports."""
    variables: dict[str, str] = {}
    """The values that the variables of ``late`` have in a rehearsal."""
    has_device: bool = False
    """Whether a rehearsal may use an accelerator."""
    skips_steps: bool = False
    sleeps: bool = False
    """Whether a rehearsal gives back the memory of its weights while it waits."""
    is_beside_sleepers: bool = False
    """Whether others that have done so share its device."""
    has_input: bool = False
    """Whether the rank has a standard input, which the process gets only at its release."""
    runs_script: bool = True
    """Whether it may run the top of the script. Otherwise it only preloads."""
    left_out: list[str] = []
    """The modules that it must not preload."""


class Sharing(Struct, frozen=True, kw_only=True):
    """How a spare's rehearsal shares its device with those of the other turns. ``StandbyOrders`` has the fields too."""

    has_device: bool = False
    sleeps: bool = False
    is_beside_sleepers: bool = False


class Recording(Struct, frozen=True):
    """What a standby process needs to rehearse as a rank."""

    collectives: bytes
    """The results of the rank's first collectives, in a format that only its recovery mode knows."""
    variables: dict[str, str]
    """The environment variables of the generation in which the rank started."""
    peak_bytes: int = 0
    """The most private memory that the rank has had, or 0 if that is unknown."""


class Program:
    """One script process, and the status that it has reported.

    Call ``start`` and ``stand_by`` on the main thread, because the process dies with the thread that spawned it.

    Args:
        root: the parent of the run's program directories.
    """

    def __init__(self, launch: Launch, root: Path) -> None:
        self.launch = launch
        self.generation_lock = GenerationLock(root)
        self.pipe = ProgressPipe(self.file(line.PIPE))
        self.error_file = self.file("error.json")
        self.held_errors = self.file(line.HELD_ERRORS if launch.streams else line.HELD_OUTPUT)
        """The file that receives the process's stderr while it is on standby."""
        self._targets: list[int | str] = []
        self.pid = 0
        self.is_cold = True
        """Whether the process became a rank without first being a ready standby process."""
        self.can_be_fenced = False
        """Whether the command runs Python directly and has loaded ``inside``, as a standby process requires."""
        self.waits_before = ""
        """A description of the action before which the standby process is blocked, or "" if it is not ready."""
        self.held: Held | None = None
        """Where the kernel holds the standby process, which is then of no more use."""
        self.why_unguarded = ""
        self.is_warm = False
        """Whether the process waits at a step boundary for a generation, after a rehearsal or a discarded step."""
        self.refusal: Obstacle | None = None
        """Why the process has ended its rehearsal, or its discarded step."""
        self.can_stay = self.prefers_save = self.has_saved_since_snapshot = False
        os.mkfifo(self.file(line.SURVIVOR_ORDERS), 0o600)
        self._orders = os.open(self.file(line.SURVIVOR_ORDERS), os.O_RDWR | os.O_NONBLOCK)
        self.has_lost_peer = self.joins_gpus = False
        self.link_error = ""
        """The error for which a loop on GPUs waits for the next generation."""
        self._recorded: pipe.Recorded | None = None
        self._late: dict[str, str] = {}
        self._place: dict[str, str] = {}
        self.has_met = self.has_caught_up = self.is_elastic = False
        self.first_boundary: int | None = None
        """The number of completed steps when the process reached its first step boundary."""
        self.risk: Obstacle | None = None
        self.new_risks: deque[Obstacle] = deque(maxlen=MAX_KINDS)
        """The risks that nobody has taken out yet, including those that were withdrawn since."""
        self.needs_resume_argument = self.has_framework = False
        self.library = ""
        self.elastic_loop: pipe.ElasticLoop | None = None
        self.snapshot_interval: int | None = None
        """The interval reported by ``InMemory``, or None unless the script restarts from memory."""
        self.rereading_s, self.is_interval_estimate = 0, False
        self.resizing: Resizing | None = None
        self._is_asked_for_room = False
        self.observed = Observed()
        self.code: dict[str, Imported] = {}
        """The first version of each file that its processes have imported, by name."""
        self.reimported: set[str] = set()
        """The files of which they have then imported an edited version, as spawned loader workers do."""
        self.witness: Callable[[News], None] = lambda message: None
        """A callback that sees the messages of a script that has become a rank, for the evidence about its end."""
        self._pending_messages: list[News] = []
        self._gate: int | None = None
        self._exit_code: int | None = None
        self._warnings_before = warned.so_far()
        self._yielding: Yielding | None = None

    @property
    def has_loop(self) -> bool:
        """Whether the script has come to a marked loop, or to ``distroml.steps``."""
        return self.observed.front is Front.LOOP

    @property
    def rolls_back(self) -> bool:
        """Whether all ranks go back to a snapshot after a failure, as those of a marked loop or a sharded framework do."""
        return self.has_loop or bool(self.observed.sharding)

    def file(self, name: str) -> Path:
        return self.generation_lock.directory / name

    def place(self, launch: Launch) -> None:
        """Give a standby process whose launch was ``launch.unplaced()`` the other variables, which it gets at its start."""
        self._place = dict(launch.environment.items() - self.launch.environment.items())
        self.launch = launch

    def redirect(self, files: LogFiles, log: str) -> None:
        """Set the process's streams, and the log that gets a copy. Call before ``start`` under ``distroml-run``."""
        stdin, stdout, stderr = self.launch.streams
        self._targets = [stdin, files.stdout or stdout, files.stderr or stderr]
        self.error_file = Path(files.error_file or self.error_file)
        identities = [identity(target) for target in self._targets[1:]]
        orders = {"targets": self._targets, "identities": identities, "log": log}
        self.file(line.STREAMS).write_text(json.dumps(orders))

    def start(self, generation: int, late: Mapping[str, str], words: Sequence[str] = ()) -> None:
        """Run the script as a rank of ``generation``, by releasing it from standby or by spawning it.

        ``late`` holds the generation's environment variables, and ``words`` any extra command-line arguments.

        Raises:
            InvalidSpec: there is no such command or file.
            OSError: there are no resources for another process.
        """
        self.generation_lock.begin(generation)
        self._late = {name: value for name, value in late.items() if name in _REHEARSED}
        gate, self._gate = self._gate, None
        if gate is None:
            with contextlib.ExitStack() as opened:
                streams = [
                    target if isinstance(target, int) else opened.enter_context(open(target, "ab"))
                    for target in self._targets
                ]
                self._spawn(late, words, streams=streams or (subprocess.DEVNULL, None, None))
            return
        self.stop_yielding()
        for pid in self.tree():  # the children of a rehearsal have inherited its score
            set_expendable(pid, False)
        self.is_cold, self.is_warm = not (self.waits_before or self.is_warm), False
        if self.is_cold:
            send([self.pid], signal.SIGURG)  # interrupt it to read the release message
        send(self.tree(), signal.SIGCONT)
        with contextlib.suppress(BrokenPipeError), open(gate, "wb") as pipe:
            variables = {**self._place, **late, _ERROR_FILE: str(self.error_file)}
            pipe.write(json.dumps([variables, words]).encode())

    def order(self, order: str, variables: Mapping[str, str] | None = None) -> None:
        """Send an order to a loop that may stay in its process (``warm.orders``)."""
        if order == line.RELEASE:
            self.is_warm = self.can_stay = self.is_cold = self.has_lost_peer = False
            self.link_error = ""
        with contextlib.suppress(BlockingIOError):  # it does not listen, and will be replaced
            os.write(self._orders, json.dumps([order, variables]).encode() + b"\n")

    def ask_for_room(self, is_asked: bool) -> None:
        """Ask the script to end with a snapshot at its next step boundary, or withdraw that. Nothing waits for it."""
        if is_asked != self._is_asked_for_room:
            with contextlib.suppress(OSError):  # the next poll tries again
                if is_asked:
                    self.file(line.GROW).touch()
                else:
                    self.file(line.GROW).unlink(missing_ok=True)
                self._is_asked_for_room = is_asked

    def stand_by(self, noted: Path, code: Collection[str], holds: Sequence[Held] = ()) -> None:
        """Spawn the script as a standby process. It blocks before its first side effect.

        ``noted`` has the running script's imports. ``code`` lists the submitted files, which it may read without blocking.
        It stays clear of what has led earlier processes to ``holds``.

        Raises:
            InvalidSpec, OSError: as for ``start``.
        """
        with noted.open("rb") as imports:
            orders = StandbyOrders(
                command=self.launch.command,
                code=list(code),
                has_late_words=self.launch.has_late_words,
                late=LATE if self.launch.is_placed else LATE + self.launch.of_place,
                imports=imports.fileno(),
                runs_script=all(held.preload for held in holds),
                left_out=[held.preload for held in holds],
            )
            self._spawn_held(orders, imports.fileno())
        self.yield_to_rank(MAX_YIELDING_S)

    def rehearse(self, recording: Recording, sharing: Sharing, *, skips_steps: bool) -> None:
        """Spawn the script as a standby process that rehearses. It blocks when it needs the other ranks' state.

        Raises:
            InvalidSpec, OSError: as for ``start``.
        """
        self.file(line.RECORDING).write_bytes(recording.collectives)
        # A script may read this count once, and behave differently in its first start.
        count = int(recording.variables.get(_RESTART_COUNT, 0)) + 1
        variables = recording.variables | {_RESTART_COUNT: str(count)}
        orders = StandbyOrders(
            command=self.launch.command,
            variables=variables,
            skips_steps=skips_steps,
            **msgspec.structs.asdict(sharing),
        )
        self._spawn_held(orders)

    def _spawn_held(self, orders: StandbyOrders, *descriptors: int) -> None:
        waiting, self._gate = os.pipe()
        with (
            open(waiting, "rb"),
            open(os.dup(1), "ab") as log,
            self.file(line.HELD_OUTPUT).open("ab") as held,
            self.held_errors.open("ab") as held_errors,
        ):
            has_input = any(
                identity(stdin) != identity(os.devnull) for stdin in self.launch.streams[:1]
            )
            orders = msgspec.structs.replace(orders, log=log.fileno(), has_input=has_input)
            self.file(line.ORDERS).write_text(json.dumps(msgspec.to_builtins(orders)))
            self._spawn(
                {line.GATE: str(waiting)},
                pass_fds=(waiting, orders.log, *descriptors, *self.launch.streams),
                streams=(subprocess.DEVNULL, held, held_errors),
            )
        set_expendable(self.pid, True)

    def yield_to_rank(self, limit_s: float) -> None:
        """Leave a standby process only the CPU time that busy ranks do not use, until it is ready or needed."""
        if rehearsal_delay_s(self.launch.environment) > 0:  # or the user wants it ready at once
            rank = [pid for pid in descendants([self.pid]) if not is_expendable(pid)]
            self._yielding = Yielding(self.pid, rank, limit_s)

    def stop_yielding(self) -> None:
        """Let the process run, or die, at full speed. Any thread may call this."""
        if self._yielding is not None:
            self._yielding.end()

    def read_messages(self) -> list[News]:
        """Return the messages that the script has sent since the last call."""
        self.listen()
        messages, self._pending_messages = self._pending_messages, []
        return messages

    def listen(self) -> None:
        """Read the script's pending messages, update the status from them, and queue them for ``read_messages``."""
        for message in self.pipe.read():
            if isinstance(message, Imported):
                self._note_import(message)
                continue
            self._pending_messages.append(message)
            self.witness(message)
            if isinstance(message, pipe.Started):
                self.can_be_fenced |= message.pid == self.pid and self.launch.runs_python
            elif isinstance(message, pipe.Met):
                self.has_met = True
            elif isinstance(message, pipe.CaughtUp):
                self.has_caught_up, self.first_boundary = True, message.step
            elif isinstance(message, pipe.AtRisk):
                self.risk = pipe.received(message.obstacle)
                self.new_risks += filter(None, [self.risk])
            elif isinstance(message, pipe.Trains):
                self.needs_resume_argument = message.needs_resume_argument
                self.has_framework, self.library = message.has_framework, message.library
            elif isinstance(message, pipe.ElasticLoop):
                self.elastic_loop = message
            elif isinstance(message, pipe.Saved | pipe.Declared):
                self.has_saved_since_snapshot = True
            elif isinstance(message, pipe.PrefersSave):
                self.prefers_save = True
            elif isinstance(message, pipe.LostPeer):
                self.has_lost_peer, self.link_error = True, self.link_error or message.link_error
            elif isinstance(message, pipe.Stays):
                self.can_stay, self.joins_gpus = message.can_stay, message.joins_gpus
            elif isinstance(message, pipe.InMemory):
                self.has_saved_since_snapshot, self.has_lost_peer = False, bool(self.link_error)
                self.snapshot_interval = message.every_n_steps
                self.rereading_s = message.rereading_s
                self.is_interval_estimate = message.is_estimate
            elif isinstance(message, pipe.Resizable):
                self.resizing = Resizing(
                    obstacle=pipe.received(message.obstacle),
                    global_batch=message.global_batch,
                    keeper=message.keeper,
                )
            elif isinstance(message, pipe.Observes):
                self.observed = Observed(message.front, message.name, message.sharding)
            elif isinstance(message, pipe.Elastic):
                self.is_elastic = True
            elif isinstance(message, pipe.Waits):
                self.waits_before = message.before
                self.stop_yielding()
            elif isinstance(message, Held):
                self.held = message
            elif isinstance(message, pipe.Unguarded):
                self.why_unguarded = message.reason
            elif isinstance(message, pipe.Warm):
                self.is_warm = True
                self.stop_yielding()
            elif isinstance(message, pipe.Refuses):
                self.refusal = self.refusal or pipe.received(message.obstacle)
            elif isinstance(message, pipe.Recorded):
                self._recorded = message

    def take_recording(self) -> Recording | Obstacle | None:
        """Return the script's new recording, or why it has none, or None if it has said nothing since the last call."""
        recorded, self._recorded = self._recorded, None
        if recorded is None or recorded.obstacle:
            return pipe.received(recorded.obstacle) if recorded else None
        try:
            return Recording(self.file(line.RECORDING).read_bytes(), self._late)
        except OSError as error:
            return NotWarm.RECORDING_NOT_READ(error=error.strerror)

    def tree(self) -> list[int]:
        """Return the pids of the process and its descendants."""
        return [self.pid, *descendants_of(self.pid, set())]

    def discard(self) -> None:
        """Kill a standby process with its descendants, and remove its directory."""
        self.stop_yielding()
        if self.pid and self.exit_code() is None:
            send(self.tree(), signal.SIGKILL)
            with contextlib.suppress(ChildProcessError):
                os.waitpid(self.pid, 0)
        self.close()

    def exit_code(self) -> int | None:
        """Return the exit code (negative for a signal), or None while the process is running.

        A standby process that has handled a scheduler's warning is killed first, so that another replaces it.
        """
        if self._exit_code is None:
            is_held = self._gate is not None
            if is_spoiled := is_held and warned.has_handled_one(self.pid, self._warnings_before):
                self.stop_yielding()
                send(self.tree(), signal.SIGKILL)
            with contextlib.suppress(ChildProcessError):
                pid, status = os.waitpid(self.pid, 0 if is_spoiled else os.WNOHANG)
                if pid:
                    self._exit_code = os.waitstatus_to_exitcode(status)
        return self._exit_code

    def close(self) -> None:
        """Close the pipes and remove the program directory, once its processes are gone."""
        self.hang_up()
        self.generation_lock.end()

    def hang_up(self) -> None:
        """Close the pipes, so that no process of the script waits for this worker to read."""
        if self._gate is not None:
            os.close(self._gate)
        os.close(self._orders)
        self.pipe.close()

    def _note_import(self, file: Imported) -> None:
        if (first := self.code.get(file.name)) is None:
            if len(self.code) < MAX_FILES:
                self.code[file.name] = file
        elif file.is_edit_of(first):
            self.reimported.add(file.name)

    def _spawn(
        self,
        variables: Mapping[str, str],
        words: Sequence[str] = (),
        pass_fds: Sequence[int] = (),
        *,
        streams: Sequence[Any],
    ) -> None:
        launch = self.launch
        if not launch.streams:
            _check_file(launch)
        path = filter(None, [_STARTUP, launch.environment.get("PYTHONPATH")])
        own = {
            line.DIRECTORY: str(self.generation_lock.directory),
            line.FRONTS: fronts.__name__,
            "PYTHONPATH": os.pathsep.join(path),
            _ERROR_FILE: str(self.error_file),
        }
        try:
            process = launch.view.popen(
                [*launch.command, *words],
                env={**launch.environment, **own, **variables},
                stdin=streams[0],
                stdout=streams[1],
                stderr=streams[2],
                pass_fds=(*pass_fds, *launch.locks),
                preexec_fn=functools.partial(_prepare, launch, is_standby=line.GATE in variables),
            )
        except OSError as error:
            if error.filename != launch.command[0]:
                raise
            raise InvalidSpec(_cannot_run(launch, error), field="script") from None
        process.returncode = 0  # this class reaps it, not subprocess
        self.pid = process.pid


def _prepare(launch: Launch, *, is_standby: bool) -> None:
    """Set up a new process before it runs the command."""
    if launch.streams:
        # It outlives its worker, since the launcher gives it time to save when the run ends.
        os.setsid()
        for number in launch.ignored_signals:
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
    else:
        die_with_parent()
    if is_standby:  # the signal is kept until the fence can handle it
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGURG])
    open_files.set_limit(open_files.INHERITED)  # the worker raises its own for large jobs


def _first_line(launch: Launch) -> bytes | None:
    """Return the first line of the command's executable, or None if it cannot be read."""
    name = launch.command[0]
    path = name if os.sep in name else launch.view.which(name, launch.environment.get("PATH"))
    with contextlib.suppress(OSError), launch.view.real_path(path or "").open("rb") as file:
        return file.readline(256)
    return None


def _cannot_run(launch: Launch, error: OSError) -> str:
    name, first = launch.command[0], _first_line(launch)
    if first is None and launch.view.container is not None:
        return f"script: the job's image has no command '{name}'. Add it to the image and its PATH, or name a file of the submitted code as ./NAME."
    if first is None and _PYTHON.match(os.path.basename(name)):
        return f"script: this node has no '{name}'. Install that Python on all nodes, or write 'python' for the node's own."
    if first is None:
        return (
            f"script: this node has no command '{name}'. Install it on all nodes, add its package to the job's environment, "
            "or name a file of the submitted code as ./NAME."
        )
    if isinstance(error, PermissionError):
        return f"script: '{name}' is not executable; run 'chmod +x {name}' and submit it again."
    if first.endswith(b"\r\n"):
        return f"script: '{name}' has Windows line endings (CRLF), so its interpreter is not found; save it with LF."
    return f"script: '{name}' cannot be run ({error.strerror}); it must begin with #! and an interpreter that the nodes have."


def _check_file(launch: Launch) -> None:
    """Raise ``InvalidSpec`` if the Python file to run is missing, with a clearer message than Python's."""
    python, *words = launch.command
    first = next((word for word in words if word not in ("-u", "-O", "-B")), "")
    is_file = _PYTHON.match(os.path.basename(python)) and first.endswith(".py")
    if is_file and not launch.view.real_path(first).exists():
        where = (
            "all nodes have" if launch.view.container is None else "the image or its mounts have"
        )
        raise InvalidSpec(
            f"script: there is no file '{first}' in the job's folder. Submit it from the directory that has the file, or "
            f"name it by a path that {where}.",
            field="script",
        )
