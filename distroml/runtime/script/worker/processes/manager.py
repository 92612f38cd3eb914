"""Management of a worker's script and standby process across generations."""

from __future__ import annotations

import contextlib
import math
import os
import shlex
import signal
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from distroml.common.host.process_tree import cleaner_of, state_of
from distroml.errors import InvalidSpec
from distroml.runtime.accelerators.interfaces import interface_of, nccl_defaults, with_defaults
from distroml.runtime.accelerators.locks import claim, lock_directory
from distroml.runtime.control.messages import Join, WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.script.inside.fronts.loops.stored.reading import text_in
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.hooks import switches, table
from distroml.runtime.script.inside.injected.in_place.originals import Originals
from distroml.runtime.script.inside.injected.workdir.undo import (
    delegation,
    moves,
    rollback,
    segments,
)
from distroml.runtime.script.inside.injected.workdir.undo.aside import Aside
from distroml.runtime.script.inside.injected.workdir.undo.recording import ownership
from distroml.runtime.script.inside.restore.rollback.kept.wire import SOCKET_VARIABLE
from distroml.runtime.script.worker.memory.listener import socket_of
from distroml.runtime.script.worker.processes import torchrun_env
from distroml.runtime.script.worker.processes.addresses import LastStart
from distroml.runtime.script.worker.processes.descendants import descendants, end_all, reap, send
from distroml.runtime.script.worker.processes.generation_lock import await_earlier_processes
from distroml.runtime.script.worker.processes.launcher_link import LauncherLink
from distroml.runtime.script.worker.processes.on_restart import restart_arguments
from distroml.runtime.script.worker.processes.program import Launch, Program
from distroml.runtime.script.worker.processes.same_path import SamePath, View
from distroml.runtime.script.worker.processes.standby.devices import ACCELERATORS
from distroml.runtime.script.worker.processes.standby.slot import Activity, StandbySlot
from distroml.runtime.script.worker.progress.kept_saves import KeptSaves
from distroml.runtime.script.worker.progress.pipe import Imported
from distroml.runtime.workspace.external.between_saves import Votes
from distroml.runtime.workspace.external.folder import ExternalFolder
from distroml.runtime.workspace.provisioning import stack_for
from distroml.runtime.workspace.secrets import secrets_of
from distroml.runtime.workspace.workdir.restoring import Restart
from distroml.runtime.workspace.workdir.working import Folder
from distroml.spec.frameworks.launchers import LOCAL_RANK
from distroml.spec.scripts import command_of, rehearsal_delay_s, variables_of


class ProcessManager:
    """The owner of a worker's script process, standby process and working directory. Main thread only."""

    def __init__(self, plan: WorkerPlan, link: ControlLink) -> None:
        self._plan, self._link = plan, link
        self._root = Path(plan.run_dir) / "programs"
        self._python = ""
        self._variables: dict[str, str] = {}
        self._terminated_all = False
        self._is_short = False
        self._votes: Votes | None = None
        """The search for a moment between saves, while a script waits to be terminated."""
        self._gpu_lock: tuple[int, ...] = ()
        self._gpu_note = ""
        self.launcher = LauncherLink.connect()
        self.launch: Launch | None = None
        """The command and environment of the script's latest start."""
        self.was_told_to_resume = False
        """Whether the ``on_restart`` arguments were added at the latest start."""
        self.last_start = LastStart()
        self.earlier_code: dict[str, Imported] = {}
        """The user's files as the worker's last script had imported them."""
        self.local_rank = 0
        """The local rank that the script was started with."""
        self.has_fallen_back = False
        """Whether the worker's last script could not recover in place, although the job requests that."""
        self.folder = ExternalFolder(plan, link) if plan.script_dir else Folder(plan, link)
        self._kept_saves: KeptSaves | None = None
        if self.launcher is not None and isinstance(self.folder, ExternalFolder):
            self._kept_saves = KeptSaves(
                self.folder.history, self.launcher.streams[2], plan.spec.on_restart
            )
        self._undo_log, self._generation = segments.Run(plan.run_dir), 0
        if isinstance(self.folder, ExternalFolder):
            self.folder.repair, self.folder.show = self._repair, self._show
        self._same_path = SamePath(Path(plan.run_dir), plan.node, plan.script_dir)
        self.view: View | None = None
        """The folder as scripts see it, from ``prepare`` on."""
        self._until_killed = contextlib.ExitStack()
        """What is held as long as processes of the last script may run."""
        self._hooks_off = self._hooks_setting()
        self.wants_standby = plan.spec.standby and self._is_on(table.STANDBY.name)
        self.standby = StandbySlot(self._root, wanted=self.wants_standby)
        self.program: Program | None = None
        """The current script process. It outlives generations with ``distroml.elastic`` or recovery in place."""

    def _hooks_setting(self) -> str:
        """Return the value of ``DISTROML_HOOKS_OFF`` that the script will get."""
        if self.launcher is not None:
            return self.launcher.greeting.ranks[0].variables.get(switches.VARIABLE, "")
        return (os.environ | variables_of(self._plan.spec.env)).get(switches.VARIABLE, "")

    @property
    def may_resize(self) -> bool:
        """Whether the run may go on from its snapshot with another number of ranks."""
        return (
            self.launcher is not None and line.RESIZES in self.launcher.greeting.ranks[0].variables
        )

    def _is_on(self, feature: str) -> bool:
        return feature not in switches.turned_off(self._hooks_off)

    def install(self, check: Callable[[], None]) -> None:
        """Fetch the job's secrets and install its packages, once. ``check`` may raise to abort.

        Raises:
            DistroMLError: they are unavailable.
        """
        if self._python or self.launcher is not None:
            return
        if problem := switches.problem(self._hooks_off):
            raise InvalidSpec(f"{switches.VARIABLE} {problem}.", field=f"env.{switches.VARIABLE}")
        plan = self._plan
        job_variables = variables_of(plan.spec.env) | secrets_of(plan)
        stack = stack_for(plan, self._link, check)
        self._python = stack.python
        self._variables = stack.environment(
            torchrun_env.inherited(os.environ, stack.python), job_variables
        )
        if stack.container is not None:
            self._same_path.use_container(stack.container, self._variables)

    def prepare(self, join: Join, check: Callable[[], None], restart: Restart) -> None:
        """Wait for earlier generations' processes to exit, lock the GPU, and synchronize the working directory."""
        await_earlier_processes(self._root, join.generation, check)
        self._generation = join.generation
        self._claim(check)
        if join.generation > 1 or join.node_count > 1:
            self._same_path.warn()
        self._put_back_originals()
        self._undo_log.remove_links()
        self.folder.prepare(join, check, restart)

    def prepare_spare(self, check: Callable[[], None]) -> None:
        """Lock the GPU and unpack the code, so that a standby process can start before there is a rank."""
        self._claim(check)
        self.folder.prepare_spare(check)

    def _claim(self, check: Callable[[], None]) -> None:
        if self._plan.gpu and not self._gpu_lock:
            self._gpu_lock = (claim(lock_directory(), [self._plan.gpu], check=check).descriptor,)
        self.view = self._same_path.view(self._variables, check)

    def start(
        self,
        join: Join,
        late: Mapping[str, str],
        *,
        lacked_save: bool,
        joins: bool,
        is_warm: bool = False,
    ) -> Program:
        """Run the script as this rank, using the surviving process, else the standby process, else a new one.

        Args:
            late: the environment variables of this generation.
            lacked_save: the last start got the ``on_restart`` arguments, but did not find the checkpoint that they
                name.
            joins: the script gets its state from survivors that recover in place, so it must not load a checkpoint.
            is_warm: the script is a loop whose survivor, or else whose rehearsed process, is to load the snapshot.

        Raises:
            InvalidSpec: there is no such command or file.
        """
        self.launch = launch = self.launch_of(join)
        self._is_short = join.world_size < self._plan.spec.resources.workers
        if self.launcher is not None:
            late = torchrun_env.as_under_torchrun(late)
        if self.program is not None:
            self.program.generation_lock.begin(join.generation)
            if is_warm:
                self.program.order(line.RELEASE, late)
            return self.program
        if join.local_rank == 0 and join.gpu_note not in ("", self._gpu_note):
            say(f"distroml: {join.gpu_note}")
        self._gpu_note, self.local_rank = join.gpu_note, join.local_rank
        spec, restarts = self._plan.spec, join.generation > 1
        hides_files = line.HIDES_FILES in late
        may_resume = (restarts or spec.continues is not None) and not (
            joins or is_warm or hides_files
        )
        # A pattern shows by itself whether there is a save, which may lie outside of the folder.
        has_save = self.folder.may_have_saved(lacked_save=lacked_save) or "*" in spec.on_restart
        resumes = may_resume and not lacked_save and has_save
        added = restart_arguments(
            spec.on_restart if resumes else "",
            launch.folder,
            self.folder.is_foreign,
            self.view.path if self.view else None,
        )
        self.was_told_to_resume = bool(added)
        if hides_files:
            self.standby.dismiss("a standby process has seen the files that are to be hidden")
        prepared, how = self._prepared(launch, may_be_warm=joins or is_warm)
        if restarts:
            say(f"distroml: {how}")
        if may_resume and spec.on_restart:
            description = shlex.join(added) or "nothing, since the job's folder has no save for it"
            say(f"distroml: on_restart adds {description}")
        self.program = prepared or Program(launch, self._root)
        own = {line.JOINS: str(time.time_ns())} if joins else {}
        if self._kept_saves is not None:
            self.program.pipe.listener = self._kept_saves.hear
            if restarts:
                is_final = join.generation > spec.max_restarts
                own |= self._kept_saves.variables(
                    self._plan.run_id,
                    join.generation,
                    may_resume=line.FROM_MEMORY in late and not is_final,
                )
        if self.launcher is not None:
            files = self.launcher.starting(join.rank, join.local_rank, join.generation - 1)
            self.program.redirect(files, self._plan.log_path)
        self.program.start(join.generation, {**late, **own}, added)
        if self.launcher is not None:
            self.launcher.started(self.program.pid)
        return self.program

    def _prepared(self, launch: Launch, *, may_be_warm: bool) -> tuple[Program | None, str]:
        """Take the standby process that suits a start, if any, and describe that start."""
        rehearsal = self.standby.rehearsal
        if may_be_warm and rehearsal.is_warm(launch):
            return rehearsal.take(), "the standby process that has rehearsed takes over"
        rehearsal.forget()  # the start needs its cores and its memory, and records anew
        program, why_cold = self.standby.take(launch)
        return program, f"cold start: {why_cold}" if why_cold else "the standby process takes over"

    def has_own_files(self) -> bool:
        """Return whether the starts before the present one have left files or folders that are provably the run's own."""
        folder = os.path.realpath(self.view.path if self.view else self.folder.path)
        state = self.launch.environment.get(line.STATE_DIR, "") if self.launch else ""
        owned = ownership.of_run(self._undo_log, folder, state, self._generation)
        # A job's paths are those of its own mount, which this process does not see.
        return any(ownership.existing(owned) if self._plan.script_dir else owned.made)

    def discard_undo_log(self, rank: int, *, has_failed: bool) -> None:
        """Free the old versions of files that a rank has kept for a resume from memory."""
        for sentence in rollback.end(self._undo_log, rank, has_failed=has_failed):
            self.say(sentence)

    def _repair(self, restart: Restart, unfinished: set[str]) -> None:
        """Finish an interrupted rollback, and before a resume from memory, undo an interrupted save."""
        aside, run = self._aside(), self._undo_log
        known = sorted({os.path.join(aside.folder, run.name), *run.roots()})
        roots = [
            root for root in known if delegation.is_chosen(root, f"{self._generation}.prepare")
        ]
        sentences = [warning for root in roots for warning in moves.finish(root)]
        if restart.is_from_memory:
            has_failed = restart.failed_at_start
            sentences += rollback.undo_interrupted_save(
                run, roots, aside, unfinished, has_failed=has_failed
            )
        for sentence in sentences:
            self.say(sentence)

    def _put_back_originals(self) -> None:
        folder, lock = self.folder, os.path.normpath(self._root / "any" / line.ORIGINALS)
        if os.path.isdir(folder.originals):
            aside = self._aside() if isinstance(folder, ExternalFolder) else None
            path = aside.folder if aside else str(folder.path)
            Originals(path, str(folder.originals), lock, aside).put_back(self.say)

    def _aside(self) -> Aside:
        return Aside(
            self._undo_log, os.path.realpath(self.folder.path), self._generation, is_external=True
        )

    def say(self, sentence: str) -> None:
        """Name what a recovery has done to the user's files, in the log and on a launcher's terminal."""
        text = sentence.replace(os.path.realpath(self.folder.path) + os.sep, "")
        say(f"distroml: {text}")
        self._show(text)

    def _show(self, text: str) -> None:
        if self.launcher is not None:
            with contextlib.suppress(OSError):
                os.write(
                    self.launcher.streams[2],
                    f"distroml: {text}\n".encode(errors="backslashreplace"),
                )

    def maintain_standby(self, activity: Activity) -> None:
        if self.program is not None and self.launch is not None:
            self.standby.maintain(self.program, self.launch, self.folder.code, activity)

    def terminate(self) -> None:
        """Send SIGTERM to a Python script alone, or to all processes of any other command.

        A shell would not forward the signal, while Python needs its data loader processes in order to save. A run
        that may be ending only to grow gets the signal once no rank is in the middle of a save.
        """
        folder = self.folder
        if self._is_short and self.launcher is not None and isinstance(folder, ExternalFolder):
            self._votes = Votes(
                self._link.meetings,
                lambda is_strict: folder.is_saving(descendants(self.standby.pids), is_strict),
                lambda number: send(descendants(self.standby.pids), number),
            )
        else:
            self._terminate()

    def _terminate(self) -> None:
        if self.program is not None and self.program.exit_code() is None:
            if self.program.can_be_fenced:
                send([self.program.pid], signal.SIGTERM)
            else:
                self._terminate_all()

    def has_terminated(self) -> bool:
        """Return whether the script has exited. If SIGTERM killed it, its children are signaled and must exit too."""
        exit_code = self.program.exit_code() if self.program is not None else 0
        if exit_code is None:
            if self._votes is not None and self._votes.end_if_between_saves(self._terminate):
                self._votes = None
            return False
        if exit_code == -signal.SIGTERM and not self._terminated_all:
            self._terminate_all()
        reap(descendants(self.standby.pids))
        return not (self._terminated_all and descendants(self.standby.pids))

    def await_shutdown(self) -> bool:
        """If ``distroml-run`` has passed a signal on to the script, wait until that has ended and return True."""
        launcher, program = self.launcher, self.program
        return launcher is not None and program is not None and launcher.await_shutdown(program.pid)

    def kill(self) -> None:
        """Kill the script and all its descendants, but not the standby process.

        Raises:
            KillFailed: a killed process did not exit in time.
        """
        self.await_shutdown()
        exit_code = self.program.exit_code() if self.program is not None else None
        end_all(but_for=self.standby.pids)
        self._forget_program(exit_code)
        self._until_killed.close()

    def has_left_processes(self) -> bool:
        """Return whether the script has exited with 0 while other processes of it still run."""
        if self.program is None or self.program.exit_code() != 0:
            return False
        pids = descendants(self.standby.pids)
        return any(state_of(pid) not in ("", "Z") and not cleaner_of(pid) for pid in pids)

    def leave_running(self) -> None:
        """Finish with a script that has succeeded, and leave its other processes alive as torchrun does.

        If another rank fails, they are killed with this worker, and the next generation waits for that. On a cluster they
        are killed at once, because the slot goes to another job and the folder is about to be stored.

        Raises:
            KillFailed: as for ``kill``.
        """
        program, launcher = self.program, self.launcher
        if program is not None and launcher is not None and not self.await_shutdown():
            start = program.generation_lock.directory.name
            try:
                self._until_killed.enter_context(launcher.leaving_alone(program.pid, start))
            except OSError as error:
                launcher.warn(f"what the script has left running is killed: {error}")
            else:
                self._forget_program(0)
                return
        say("distroml: the processes that the script has left running are killed")
        self.kill()

    def _forget_program(self, exit_code: int | None) -> None:
        program, self.program, self._terminated_all = self.program, None, False
        self._votes = None
        if program is not None:
            if self._kept_saves is not None:
                self._kept_saves.end(program.pipe, has_failed=exit_code != 0)
            self.earlier_code = program.code or self.earlier_code
            program.hang_up()
            self._until_killed.callback(program.generation_lock.end)
            if not program.has_caught_up:
                self._put_back_originals()

    def _terminate_all(self) -> None:
        self._terminated_all = True
        send([pid for pid in descendants(self.standby.pids) if not cleaner_of(pid)], signal.SIGTERM)

    def _launchers_launch(self, launcher: LauncherLink, join: Join) -> Launch:
        own = launcher.greeting.ranks[join.local_rank]
        rank_variables = torchrun_env.as_under_torchrun(torchrun_env.of_rank(self._plan, join))
        defaults = torchrun_env.for_recovery(in_place=self._plan.spec.in_place)
        aliases = launcher.greeting.aliases
        rank_variables |= {alias: rank_variables[name] for alias, name in aliases.items()}
        of_size = torchrun_env.of_size(aliases) if self.may_resize else ()
        return Launch(
            own.command,
            defaults
            | launcher.greeting.environment
            | own.inherited
            | rank_variables
            | own.variables,
            self.folder.path,
            bool(self._plan.spec.on_restart),
            self.view,
            streams=launcher.streams,
            ignored_signals=launcher.greeting.ignored_signals,
            of_place=tuple(dict.fromkeys(torchrun_env.of_place(aliases) + of_size)),
            of_size=of_size,
        )

    def launch_of(self, join: Join) -> Launch:
        """Return how the script would be started as the rank of ``join``."""
        launch = (
            self._launchers_launch(self.launcher, join) if self.launcher else self._own_launch(join)
        )
        environment = launch.environment
        # The hosts of distroml-run may have different folders, so the one that has submitted the job decides.
        marks = self._plan.spec.env.get(line.MARKS) if self.launcher else text_in(self.folder.path)
        environment.pop(line.MARKS, None)
        if marks:
            environment[line.MARKS] = str(marks)
        if (
            self.wants_standby
            and self._is_on(table.REHEARSAL.name)
            and rehearsal_delay_s(environment) < math.inf
        ):
            environment[line.REHEARSES] = "1"
        return launch

    def _own_launch(self, join: Join) -> Launch:
        spec = self._plan.spec
        words = command_of(spec.script or "")
        words = [word.replace(LOCAL_RANK, str(join.local_rank)) for word in words]
        has_accelerator = any(map(os.path.exists, ACCELERATORS))
        if join.visible_gpus is not None:
            has_accelerator = bool(join.visible_gpus)
        interface = interface_of(join.host)
        defaults = torchrun_env.defaults(join, interface, has_accelerator=has_accelerator)
        defaults |= nccl_defaults(interface) | torchrun_env.for_recovery(in_place=spec.in_place)
        environment = with_defaults(defaults, self._variables)
        environment |= torchrun_env.of_rank(self._plan, join)
        environment[SOCKET_VARIABLE] = str(socket_of(self._plan.run_dir, self._plan.worker))
        return Launch(
            torchrun_env.command(words, self._python),
            environment,
            self.folder.path,
            bool(spec.on_restart),
            self.view,
            self._gpu_lock,
        )
