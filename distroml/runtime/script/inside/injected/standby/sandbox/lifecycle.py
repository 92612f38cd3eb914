"""Takes a process into the sandbox and out of it."""

from __future__ import annotations

import contextlib
import functools
import os
import posix
import sys
import threading

from ... import callers, line, streams
from ...hooks.table import REHEARSAL
from ...in_place import log_queues
from ...line import obstacle
from ...workdir import events
from ..guard import policy
from ..guard.link import NoGuard
from . import descriptors, family, release
from .files import Files
from .services import contacts
from .services.hub import Hub
from .services.obstacles import Obstacles
from .services.trackers import Trackers, is_thread_of_wandb
from .shadow import place_of, remove_tree, without_remark
from .stay import Stay
from .threads import MAX_WAIT_S, Handovers
from .writers import Writers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any, NoReturn

    from ...hooks.imports import Imports
    from ...line import Named
    from .descriptors import Descriptor


class Sandbox:
    """The hooks under which a process writes no file, prints nothing and contacts no service.

    Any thread may call ``enter`` and ``begin_steps``. The training thread calls ``leave``.

    Args:
        directory: the program directory.
        refuse: ends the process before an effect that cannot be held back.
        is_saving: returns whether a thread is writing a save in the background.
    """

    def __init__(
        self,
        directory: str,
        imports: Imports,
        refuse: Callable[[Named], NoReturn],
        is_saving: Callable[[], bool] = bool,
    ) -> None:
        self._directory, self._imports = os.path.realpath(directory), imports
        self._stay, self._is_saving = Stay(self._directory, refuse), is_saving
        self._files = Files(self._stay)
        self._writers = Writers(self._stay, self._files)
        self._contacts = contacts.Contacts(self._stay)
        self._trackers, self.hub = Trackers(self._stay), Hub(self._stay)
        self._muted, self._buffers = descriptors.Muted(self._stay), descriptors.Buffers()
        self._diverting: events.Subscription | None = None
        self._obstacles: Obstacles | None = None
        self._parent: family.Parent | None = None
        self._child: family.Child | None = None
        self._setup: release.Setup | None = None
        self._handovers: Handovers | None = None
        self._has_hooks = False
        self._stays, self._owner, self._began_in = 0, 0, os.sep

    @property
    def is_active(self) -> bool:
        if self._child is not None:
            self._stay.holds()
        return self._stay.is_active

    def enter(
        self,
        *,
        may_use_device: bool,
        is_training: bool = False,
        gate: int = -1,
        has_input: bool = False,
    ) -> None:
        """Hold back all effects from now on, or refuse if there is no guard.

        Args:
            is_training: the process is a survivor, and no other thread gets in before ``begin_steps``.
            gate, has_input: as for ``Guard.attach``.
        """
        stay = self._stay
        stay.may_use_device = may_use_device
        self._install_hooks()
        if self.is_active:
            return
        # Without the lock, for which a thread may wait in the middle of a write.
        with callers.Unseen():
            self._flush(self._muted.outputs())
        with stay.lock, callers.Unseen(), self._refusing("entered"):
            if stay.is_active:
                return
            self._stays, self._owner = self._stays + 1, os.getpid()
            stay.use_shadow(os.path.join(self._directory, f"shadow-{self._owner}-{self._stays}"))
            posix.mkdir(stay.shadow.top)
            self._parent = family.Parent(stay.shadow.top)
            stay.guard.was_rank = is_training
            self._activate()
            self._trackers.install()
            self._muted.mute(self._muted.outputs())
            self._muted.bound_held()
            try:
                if is_training:
                    self.begin_steps()
                    stay.guard.attach(policy.SURVIVOR, **_threads_of_rank())
                else:
                    stay.guard.attach(policy.REHEARSAL, gate=gate, has_input=has_input)
            except NoGuard as reason:
                stay.refuse(obstacle("no-guard", cause=reason))

    def join(self) -> None:
        """Enter the sandbox of the process that has spawned this one, and leave it with that process."""
        owner, device, top = os.environ.pop(line.SANDBOX).split(" ", 2)
        self._owner, self._stay.may_use_device = int(owner), device == "True"
        self._install_hooks()
        with self._stay.lock, callers.Unseen():
            self._stay.use_shadow(top)
            self._activate()
            self._muted.bound_held()
            self._become_child()
        self._stay.holds()

    def begin_steps(self) -> None:
        """Discard what is written from now on, even at ``leave``."""
        stay = self._stay
        if not stay.is_active or stay.is_discarding or self._parent is None:
            return
        if not stay.shadow.is_empty:
            log_queues.Queues().drain()
        with stay.lock, callers.Unseen(), self._refusing("prepared for steps"):
            for item in descriptors.descriptors():
                # The script would believe such a lock to be real after the release.
                if stay.shadow.holds(item.place) and descriptors.locks_of(item.number):
                    stay.refuse(obstacle("kept-lock", path=stay.shadow.seen(item.place)))
            if not stay.shadow.is_empty:
                self._flush(self._diverted())
            self._setup = release.Setup(stay.shadow)
            self._handovers = Handovers(stay, self._is_saving)
            stay.is_discarding = True
            self._parent.announce(family.STEPS)

    def end_steps(self) -> None:
        """Refuse if a tracker or the hub's cache has given the script something with which it could not go on."""
        self._trackers.check()
        self.hub.check()

    def leave(self, prepare: Callable[[], None] = lambda: None) -> None:
        """Let effects through again, call ``prepare``, and then lead the files that are still open to their real places."""
        stay = self._stay
        if not stay.is_active or self._parent is None:
            prepare()
            return
        self.begin_steps()
        self.end_steps()
        if self._handovers is not None and not self._handovers.wait():
            stay.refuse(obstacle("busy-thread", seconds=round(MAX_WAIT_S)))
        log_queues.Queues().drain()
        event_files = list(log_queues.event_files())
        with stay.lock:
            diverted, folder = self._deactivate()
            prepare()
            with self._refusing("left"):
                if self._setup is not None:
                    self._setup.create()
                release.note_appends(self._writers.appended)
                # TensorBoard makes a writer's folder only once.
                for path in filter(self._has_only_shadow, map(os.path.dirname, event_files)):
                    os.makedirs(path, exist_ok=True)
                self._follow(diverted, folder)
            parent, self._parent, self._setup, self._handovers = self._parent, None, None, None
            with callers.Unseen(), contextlib.suppress(OSError):
                parent.release()
                remove_tree(stay.shadow.top)
        self._trackers.release()

    def watch(self) -> None:
        """Begin to note the contacts of a rank that trains, for ``obstacle``."""
        if self._obstacles is None:
            self._install_hooks()
            self._obstacles = Obstacles(self._stay, self._imports)

    def obstacle(self) -> Named | None:
        """Return why ``enter`` could not hold back the effects of this rank's step, or None."""
        self.watch()
        assert self._obstacles is not None
        return None if self._stay.is_active else self._obstacles.find()

    def _install_hooks(self) -> None:
        """Prepare the hooks on libraries, and install that on forks, which cannot be removed."""
        if self._has_hooks:
            return
        self._has_hooks = True
        self._writers.watch_libraries(self._imports)
        self._contacts.watch_libraries(self._imports)
        self._trackers.watch_libraries(self._imports)
        self.hub.watch_libraries(self._imports)
        # The child's other hooks run first, and must not find the lock held by a thread that is gone.
        lock = self._stay.lock
        os.register_at_fork(
            before=lock.acquire, after_in_parent=lock.release, after_in_child=self._forked
        )

    def _divert(self, event: events.Event) -> None:
        """Lead a call to the shadow. What this leaves alone meets the guard."""
        around = self._files.diversions.get(event.name) or self._writers.diversion(event)
        if event.name == "Popen.__init__":
            around = self._contacts.start
        if around is not None and self._stay.holds():
            event.function = functools.partial(around, event.function)

    def _activate(self) -> None:
        stay = self._stay
        self._began_in = _current_folder()
        stay.is_active = stay.has_patches = True
        stay.is_discarding = False
        self._files.install()
        self._writers.install()
        stay.patch_modules()
        if not stay.may_use_device:  # only in a rehearsal, which enters once
            self._contacts.watch_devices(self._imports)
        kinds = {*events.KINDS} - {events.LIST, events.TOUCH}
        self._diverting = events.subscribe(
            REHEARSAL, kinds, self._divert, steers=True, is_first=True, in_sandbox=True
        )
        # Last, since the undo log must see each write that is still real.
        callers.is_sandboxed = True
        # The script's copies of ``os.environ`` lack it, so only ``multiprocessing`` and plain children inherit it.
        posix.putenv(line.SANDBOX, f"{self._owner} {stay.may_use_device} {stay.shadow.top}")

    def _deactivate(self) -> tuple[list[Descriptor], str]:
        """Let the calling thread's effects through. Return the descriptors to be led elsewhere, and the current directory."""
        stay = self._stay
        with callers.Unseen():
            diverted = self._diverted()
            held = [item for item in self._muted.current() if item.identity in self._muted.held]
            self._flush([*diverted, *self._muted.current()])
            stay.guard.release()
            self._muted.restore()
            folder = _current_folder()
            if stay.shadow.holds(folder):
                with contextlib.suppress(OSError):  # the guards begin where the script began
                    os.chdir(self._began_in)
        posix.unsetenv(line.SANDBOX)
        stay.is_active = stay.is_discarding = callers.is_sandboxed = False
        return [*diverted, *held], folder

    def _follow(self, diverted: list[Descriptor], folder: str) -> None:
        """Lead the descriptors and the current directory out of the shadow, and remove the patches."""
        shadow, held, opened = self._stay.shadow, self._muted.held, self._writers.opened()
        for item in diverted:
            is_duplicate = item.identity in held and item.number not in descriptors.STANDARD
            if is_duplicate and descriptors.identity_of(item.number) == item.identity:
                descriptors.point(item.number, held[item.identity])
        release.lead(shadow, [item for item in diverted if item.identity not in held], opened)
        if shadow.holds(folder):
            os.makedirs(shadow.seen(folder), exist_ok=True)
            os.chdir(shadow.seen(folder))
        self._buffers.forget_positions()
        self._unhook()

    def _unhook(self) -> None:
        self._stay.unpatch()
        if self._diverting is not None:
            self._diverting.cancel()

    def _diverted(self) -> list[Descriptor]:
        writing = (item for item in descriptors.descriptors() if item.writes and item.is_named_file)
        return [item for item in writing if self._stay.shadow.holds(item.place)]

    def _has_only_shadow(self, path: str) -> bool:
        return not os.path.lexists(path) and bool(self._stay.shadow.mode(path))

    def _flush(self, wanted: list[Descriptor]) -> None:
        opened = [file for file, *_ in self._writers.opened()]
        descriptors.flush(self._buffers.of(wanted, opened))

    @contextlib.contextmanager
    def _refusing(self, verb: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._stay.refuse(obstacle("sandbox-failed", verb=verb, error=error))

    # --- child processes ---------------------------------------------------------------------------------------

    def _forked(self) -> None:
        # The lock comes last, or a new thread could take the closed tie for that of a parent which has left.
        with contextlib.ExitStack() as held, callers.Unseen():
            held.callback(self._stay.lock.release)
            if self._stay.is_active:
                for tie in (self._parent, self._child):
                    if tie is not None:
                        tie.close()
                self._parent = None
                self._become_child()

    def _become_child(self) -> None:
        self._child = family.Child(self._stay.shadow.top)
        self._stay.follow_parent = self._follow_parent
        self._child.call_when_released(self._stay.holds)

    def _follow_parent(self) -> None:
        assert self._child is not None
        stage = self._child.stage()
        self._stay.is_discarding = stage == family.STEPS
        if stage != family.LEFT:
            return
        child, self._child, self._stay.follow_parent = self._child, None, bool
        diverted, folder = self._deactivate()
        with callers.Unseen(), contextlib.suppress(OSError):
            for number in descriptors.STANDARD:
                if self._stay.is_in_program(place_of(number)):
                    self._take_stream(number)
            if line.LAUNCHER in os.environ and not streams.log_descriptors:
                streams.copy_to_log(self._directory)
        with callers.Unseen(), contextlib.suppress(OSError):
            self._follow(diverted, folder)
        self._unhook()
        child.close()

    def _take_stream(self, number: int) -> None:
        """Replace a standard descriptor that is never shown with that of the process which has left."""
        flags = os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_NONBLOCK
        with contextlib.suppress(OSError):  # a socket cannot be opened again
            stream = posix.open(f"/proc/{self._owner}/fd/{number}", flags)
            os.set_blocking(stream, True)
            descriptors.point(number, stream)
            os.close(stream)


def _current_folder() -> str:
    return without_remark(posix.readlink("/proc/self/cwd"))


def _threads_of_rank() -> dict[str, Any]:
    """Return the threads that go on with DistroML's or wandb's work, and those of native libraries, with which NCCL leaves its groups."""
    frames, threads = sys._current_frames(), threading.enumerate()
    others = [thread for thread in threads if thread is not threading.main_thread()]
    tests = callers.is_runtime_thread, is_thread_of_wandb
    own = [
        thread for thread in others if any(test(frames.get(thread.ident or 0)) for test in tests)
    ]
    frames.clear()  # this frame is among them
    native = {*map(int, posix.listdir("/proc/self/task"))} - {
        thread.native_id for thread in threads
    }
    exempt = [*(thread.native_id for thread in own), *filter(_writes_flight_recorder, native)]
    return {"exempt": exempt, "networking": native}


def _writes_flight_recorder(tid: int) -> bool:
    """Return whether a thread is torch's monitor of NCCL, which after an error writes a file about the collectives."""
    try:
        with open(f"/proc/self/task/{tid}/comm", "rb") as name:
            return name.read() == b"pt_nccl_heartbt\n"
    except OSError:  # it has ended
        return False
