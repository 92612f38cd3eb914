"""Runs a script without torch through several starts, each a fork, with the calls that ``Training`` and the worker would make."""

import gc
import itertools
import logging
import os
import pickle
import posix
import sys
import time
import traceback
import warnings
from pathlib import Path
from types import SimpleNamespace

from distroml.runtime.script.inside.injected import callers, line
from distroml.runtime.script.inside.injected.workdir import events
from distroml.runtime.script.inside.injected.workdir.undo import moves, rollback, segments
from distroml.runtime.script.inside.injected.workdir.undo.aside import Aside
from distroml.runtime.script.inside.injected.workdir.undo.recorder import Recorder
from distroml.runtime.script.inside.injected.workdir.undo.recording.creations import Creations
from distroml.runtime.script.inside.injected.workdir.undo.recording.fresh_view import FreshView
from distroml.runtime.script.inside.restore.rollback.files.keeper import Files
from distroml.runtime.script.inside.state.edits.places import Places
from distroml.runtime.script.inside.state.variables.changes import adopted_names
from distroml.runtime.workspace.workdir.detection.leases import file_time_ns

KILLED, FAILED = 9, 1
_HOOKED = ("gzip", "shutil", "subprocess")
_CHANGES = {"open", "os.remove", "os.rename", "os.mkdir", "os.rmdir", "os.link", "os.truncate"}


class Start:
    """What a script gets: its loop, the variables that a snapshot restores, and places at which it may be killed."""

    def __init__(self, run, generation, kills):
        self._run, self.generation, self._kills = run, generation, kills
        self.variables = SimpleNamespace()
        self._creations = Creations()
        self._creations.install()
        self._recorder = self.record() if generation > 1 else None
        if self._recorder:
            self._recorder.begin_setup()
        self._view = FreshView(self._recorder) if self._recorder and run.hides_files else None
        if any(isinstance(kill, int) for kill in kills):
            numbers = itertools.count()
            sys.addaudithook(
                lambda event, _: (
                    event in _CHANGES and not _is_stamping() and self.may_die(next(numbers))
                )
            )

    def may_die(self, place):
        if place in self._kills:
            os._exit(KILLED)

    def steps(self, count):
        recorder, first = self._recorder or self.record(), 0
        if self._view:
            self._view.end()
        files = Files(recorder, self._run.agree, self._run.rank_info)
        if self._run.state.is_dir():
            files.keep_tallies_in(str(self._run.state))
        self.may_die("setup")
        if self._run.snapshot.exists():
            first, variables, saved = pickle.loads(self._run.snapshot.read_bytes())
            for name, own in vars(self.variables).items():
                if name in self._run.changed:
                    variables[name] = own
                elif isinstance(own, str):
                    adopted_names.append((own, variables[name]))
            vars(self.variables).update(variables)
            if "refusal" in self._kills:
                files.undo_setup()
                os._exit(KILLED)
            is_kept = not saved.tally.startswith(f"{self._run.node.name}-")
            files.roll_back(saved, first, self._run.places if is_kept else None)
            self._take(files, first)
            posix.close(posix.open(self._run.directory / "resumed", os.O_CREAT))
            self.may_die("resumed")
        else:
            files.go_on()
        for step in range(first, count):
            yield step
            self.may_die(f"step {step}")
            ended_ns = time.time_ns()
            while file_time_ns() <= ended_ns:  # or this step's files seem to be the next one's
                time.sleep(0.001)
            files.stepped(step + 1)
            if step + 1 in self._run.failing:
                files.capture()
                files.after_snapshot(is_taken=False, follows_failure=False)
            elif (step + 1) % self._run.every == 0:
                self._take(files, step + 1)

    def _take(self, files, step):
        draft = self._run.snapshot.with_suffix(".next")
        with callers.Unseen():
            draft.write_bytes(pickle.dumps((step, vars(self.variables), files.capture())))
            draft.replace(self._run.snapshot)
        self._run.agree(True, all)
        files.after_snapshot(is_taken=True, follows_failure=False)

    def record(self):
        run = self._run
        recorder = Recorder(
            str(run.program), str(run.folder), self.generation, self._creations, is_external=True
        )
        imports = SimpleNamespace(
            after=lambda name, hook: name in _HOOKED and hook(sys.modules[name])
        )
        events.install(imports)
        recorder.install(imports)
        return recorder


class Run:
    """A run in the folder ``place/folder``, with a snapshot after each ``every`` steps."""

    def __init__(self, place, script, every=2, folder=None):
        self._script, self.every, self._generation = script, every, 0
        self.folder, self.directory = folder or place / "folder", place / "run"
        self.node, self.snapshot = self.directory, self.directory / "snapshot"
        self._output, self._has_failed = self.directory / "output", False
        self.state, self.places, self.changed = place / "state", Places(), ()
        self.rank_info = SimpleNamespace(rank=0, nodes=(0,))
        self.agree = lambda value, combine: combine([value])
        self.hides_files = False
        """Whether restarts are second setups."""
        self.failing = ()
        """The steps after which a snapshot is tried in vain."""
        self.folder.mkdir(parents=True, exist_ok=True)
        self.program.mkdir(parents=True)

    @property
    def program(self):
        return self.node / "programs/1"

    def end_launch(self, *changed, cleans_up=True, **places):
        """End the run as its launcher does. The next start takes the snapshot for a kept state.

        The variables that are named as ``changed`` keep that start's values, and ``places`` are the fields of ``Places``.
        """
        if cleans_up:
            rollback.end(segments.Run(str(self.node)), has_failed=True)
        self.node = self.directory.with_name(f"run{self._generation}")
        self.program.mkdir(parents=True)
        self.places, self.changed = Places(**places), changed

    @property
    def has_resumed(self):
        return (self.directory / "resumed").exists()

    @property
    def said(self):
        return self._output.read_text()

    @property
    def files(self):
        """The contents of all files that are not set aside, None for directories, and the targets of links, by path."""
        found = {str(path.relative_to(self.folder)): path for path in self.folder.rglob("*")}
        return {
            name: _contents(path)
            for name, path in found.items()
            if not name.startswith(".set-aside")
        }

    @property
    def set_aside(self):
        """The contents of the files that are set aside, by their paths in the run's folder for that."""
        top = self.folder / ".set-aside/run"
        return {
            str(path.relative_to(top)): _contents(path)
            for path in top.rglob("*")
            if not path.is_dir()
        }

    @property
    def warnings(self):
        """What was said, apart from what has been undone or set aside."""
        lines = self.said.splitlines()
        return [
            line for line in lines if "has set aside" not in line and not line.endswith("is undone")
        ]

    def start(self, *kills):
        """Run the script until it ends, or up to a place or a file operation in ``kills``. Return its exit code."""
        self.prepare()
        return self.wait(self.fork(*kills))

    def prepare(self):
        """Do what the worker does before a start."""
        self._generation += 1
        undo_log = segments.Run(str(self.node))
        undo_log.remove_links()
        aside, roots = (
            Aside(undo_log, str(self.folder), self._generation, is_external=True),
            undo_log.roots(),
        )
        said = [warning for root in roots for warning in moves.finish(root)]
        said += rollback.undo_interrupted_save(
            undo_log, roots, aside, (), has_failed=self._has_failed
        )
        with self._output.open("a") as output:
            output.writelines(f"distroml: {text.replace(f'{self.folder}/', '')}\n" for text in said)

    def fork(self, *kills):
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            pid = os.fork()
        if not pid:
            self._be_the_script(kills)
        return pid

    def wait(self, pid):
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        self._has_failed = code == FAILED
        if code == 0:
            rollback.end(segments.Run(str(self.node)))
        return code

    def finish(self, *kills):
        """Return the files after these kills and a start that ends well."""
        for kill in kills:
            assert self.start(kill) == KILLED, self.said
        assert self.start() == 0, self.said
        return self.files

    def _be_the_script(self, kills):
        try:
            gc.freeze()  # the search for open files would go through the objects of all tests
            output = os.open(self._output, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
            for number in (1, 2):
                os.dup2(output, number)
            sys.stdout = sys.stderr = open(output, "a", buffering=1)  # noqa: SIM115
            os.chdir(self.folder)
            os.environ[line.STATE_DIR] = str(self.state)
            self._script(Start(self, self._generation, kills))
            logging.shutdown()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(FAILED)


def _is_stamping():
    """Return whether a write is over and its stamp still missing. A kill there leaves the file in doubt, as a test of its own shows."""
    frames = (frame.f_code for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(code.co_name in ("_stamp", "_has_succeeded") for code in frames)


def _contents(path: Path):
    if path.is_symlink():
        return os.readlink(path)
    return None if path.is_dir() else path.read_bytes()
