"""A restarted script that has read none of its saves cannot destroy them, and one that resumes is left alone."""

import os
import pickle
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.workdir.set_aside import worth_keeping
from distroml.runtime.script.worker.progress.kept_saves import KeptSaves
from distroml.runtime.script.worker.progress.pipe import ProgressPipe
from distroml.runtime.workspace.external import journals
from distroml.runtime.workspace.external.history import History
from distroml.runtime.workspace.workdir.detection.leases import file_time_ns
from distroml.runtime.workspace.workdir.layout import RunDirectory, remove

PRELUDE = """
import os, pathlib, pickle, shutil, signal, subprocess, sys, types
rank, optimizer = sys.modules['_distroml_inside.rank'].current, types.SimpleNamespace(state={})
def train(steps=1):
    for _ in range(steps): rank._after_step(optimizer)
def save(path, value):
    os.makedirs(os.path.dirname(path) or '.', exist_ok=True)
    with open(path, 'wb') as file: pickle.dump(value, file)
def load(path): return pickle.loads(pathlib.Path(path).read_bytes())
def fail(code):
    def refuse(*_, **__): raise OSError(code, os.strerror(code))
    return refuse
"""
SAVES = "train(4); save('out/last.pt', 4)"
OVERWRITES = "train(); save('out/last.pt', 1)"
integration = pytest.mark.integration


class Run:
    """A stand-in for the worker of one rank, which starts real processes with the real hooks."""

    def __init__(self, top: Path) -> None:
        self.folder, self._private, self._start = top / "project", top / "private", 0
        self.directory = RunDirectory(self._private)
        self._program, self._terminal = self._private / "programs/1", top / "terminal"
        for directory in (self.folder, self._program, self.directory.journals):
            directory.mkdir(parents=True)
        self.directory.external.write_text(f'{{"folder": "{self.folder}", "originals": "{top}/o"}}')
        self.history = History()
        self.history.begin_run()

    def moves_to_a_spare(self) -> None:
        self.history = History()

    def start(self, source: str, *, ranks: int = 1, exits: int = 0, **more: str) -> str:
        """Run the script once more, and return what the terminal shows."""
        self._start += 1
        for path in (self.directory.reads, self._program / line.PIPE, self._program / line.BELL):
            remove(path)
        self.directory.reads.mkdir()
        ended_ns = time.time_ns()
        while file_time_ns() <= ended_ns:
            time.sleep(0.001)
        pipe = ProgressPipe(self._program / line.PIPE)
        with self._terminal.open("wb") as terminal:
            kept = KeptSaves(self.history, terminal.fileno())
            pipe.listener = kept.hear
            variables = {
                "PYTHONPATH": str(Path(line.__file__).with_name("startup")),
                line.DIRECTORY: str(self._program),
                line.LAUNCHER: str(self._private),
                **(kept.variables("run", self._start) if self._start > 1 else {}),
            }
            command = [sys.executable, "-c", PRELUDE + source]
            environ = os.environ | variables | more
            processes = [
                subprocess.Popen(command, cwd=self.folder, env=environ | {"RANK": str(rank)})
                for rank in range(ranks)
            ]
            assert [process.wait(120) for process in processes] == [exits] * ranks
            kept.end(pipe)
        pipe.close()
        return self._terminal.read_text()

    def kept(self, place: Path | None = None) -> dict[str, object]:
        top = (place or self.folder) / ".set-aside/run"
        files = (path for path in top.glob("start-*/**/*") if path.is_file())
        return {str(path.relative_to(top)): pickle.loads(path.read_bytes()) for path in files}


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(tmp_path)


@integration
@pytest.mark.parametrize(
    "destroys",
    [
        OVERWRITES,
        "train(); save('out/last.pt.tmp', 1); os.replace('out/last.pt.tmp', 'out/last.pt')",
        "train(); save('new.pt', 1); shutil.copyfile('new.pt', 'out/last.pt')",
        "train(); os.rename('out/last.pt', 'a'); os.rename('a', 'out/last.pt'); os.remove('out/last.pt')",
        "train(); os.truncate('out/last.pt', 3)",
        "train(); open('out/last.pt', 'r+b').write(b'other')",
        "train(); os.symlink('out/last.pt', 'link'); save('link', 1)",
        "train(); load('out/last.pt'); save('out/last.pt', 1)",
        "shutil.rmtree('out')",
        "os.system('rm -rf out')",
        "train(); os.chdir('out'); save('../out/last.pt', 1)",
        "train(); os.fork() or (save('out/last.pt', 1), os._exit(0)); os.wait()",
        "os.link = fail(1); " + OVERWRITES,
        "os.link = fail(1); os.remove('out/last.pt')",
        "os.link = os.rename = fail(18); " + OVERWRITES,
    ],
)
def test_a_save_is_kept_however_it_is_destroyed(run, destroys):
    assert not run.start(SAVES)
    said = run.start(destroys)
    assert run.kept() == {"start-1/out/last.pt": 4}
    assert said.count("\n") == 1
    assert f"kept in {run.folder}/.set-aside/run/start-1." in said


@integration
def test_keeping_copies_nothing_and_leaves_the_new_save_as_it_would_be(run):
    run.start(SAVES + "; os.chmod('out/last.pt', 0o640)")
    before = (save := run.folder / "out/last.pt").stat()
    run.start(OVERWRITES)
    assert os.path.samestat(before, (run.folder / ".set-aside/run/start-1/out/last.pt").stat())
    assert (pickle.loads(save.read_bytes()), save.stat().st_mode) == (1, before.st_mode)
    assert os.listdir(run.folder / "out") == ["last.pt"]


def test_a_hard_link_of_the_users_follows_the_new_save(run):
    run.start(SAVES + "; os.link('out/last.pt', 'latest')")
    run.start(OVERWRITES)
    assert run.kept() == {"start-1/out/last.pt": 4}
    assert (run.folder / "latest").samefile(run.folder / "out/last.pt")


@integration
@pytest.mark.parametrize("on_a_spare", [False, True])
@pytest.mark.parametrize(
    "reads",
    ["load('pretrained.pt')", "load('out/step-1/model.pt')", "open('out/best_state.txt').read()"],
)
def test_other_reads_do_not_count_as_resuming(run, reads, on_a_spare):
    run.start(
        "import time; save('pretrained.pt', 0); save('out/step-1/model.pt', 0); time.sleep(0.02); "
        f"{SAVES}; open('out/best_state.txt', 'w').write('0.3')"
    )
    if on_a_spare:
        run.moves_to_a_spare()
    assert run.start(f"{reads}; {OVERWRITES}")
    assert run.kept() == {"start-1/out/last.pt": 4}


@integration
@pytest.mark.parametrize("on_a_spare", [False, True])
@pytest.mark.parametrize(
    "resumes",
    [
        "load('out/last.pt')",
        "os.fork() or (load('out/last.pt'), os._exit(0)); os.wait()",
        "rank.loop_resumes(4)",
    ],
)
def test_a_script_that_resumes_is_left_alone(run, resumes, on_a_spare):
    saves = "train(); save('out/last.pt', 4); train(); save('out/best.pt', 4)"
    run.start(saves)
    if on_a_spare:
        run.moves_to_a_spare()
    assert not run.start(f"{resumes}; {saves}")
    assert os.listdir(run.folder) == ["out"]


@integration
def test_a_cache_that_each_start_writes_is_no_save(run):
    run.start(f"save('cache.pt', 0); {SAVES}")
    for _ in range(2):
        assert not run.start(f"save('cache.pt', 0); load('out/last.pt'); {SAVES}")
    assert sorted(os.listdir(run.folder)) == ["cache.pt", "out"]


@integration
def test_logs_pictures_and_half_an_archive_are_not_kept(run):
    writes = (
        "train(); [open(name, 'w').write('PK\\3\\4') for name in ('model.log', 'last.pt')]; "
        "[open(name, 'w').write('x') for name in ('model.png', 'config.json', 'notes')]"
    )
    run.start(writes)
    assert not run.start(writes)
    assert not (run.folder / ".set-aside").exists()


@integration
def test_a_checkpoint_folder_is_kept_whole_and_announced_once_by_several_ranks(run):
    own = "save(f'out/checkpoint-2/rank{os.environ[\"RANK\"]}.pt', %d); save('out/all.pt', %d)"
    run.start("train(); save('out/checkpoint-2/config.json', 4); " + own % (4, 4), ranks=4)
    assert run.start("train(); " + own % (1, 1), ranks=3).count("\n") == 1
    names = ["config.json", *(f"rank{rank}.pt" for rank in range(4))]
    expected = {f"start-1/out/checkpoint-2/{name}": 4 for name in names}
    assert run.kept() == expected | {"start-1/out/all.pt": 4}


@integration
@pytest.mark.parametrize("counts", ["train()", "None"])
def test_the_furthest_saves_stay_through_many_restarts_on_changing_hosts(run, counts):
    for epochs in (4, 1, 9, 2, 7, 1, 3, 1):
        run.start(f"for epoch in range({epochs}): {counts}; save('last.pt', epoch + 1)")
        run.moves_to_a_spare()
    assert run.kept() == {"start-1/last.pt": 4, "start-3/last.pt": 9, "start-5/last.pt": 7}


def test_at_most_four_starts_are_kept():
    progress = {start: [start % 20, 1] for start in range(2, 50)} | dict.fromkeys((7, 8, 9))
    assert worth_keeping(range(1, 50), progress) == {1, 9, 19, 39}


@integration
def test_memory_that_continues_a_start_from_zero_does_not_resume_the_saves(run):
    run.start(SAVES)
    run.start("train()")
    assert run.start(f"rank.loop_resumes(1); {OVERWRITES}")
    assert list(run.kept().values()) == [4]


@integration
def test_saves_on_another_file_system_are_kept_there(run):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        # Only the user's own directories are candidates, and root owns all.
        owns = f"real = os.access; os.access = lambda path, mode: path.startswith('{other}') and real(path, mode); "
        run.start(f"train(); save('{other}/out/step-4/last.pt', 4)")
        assert list(journals.read(run.directory.journals).files) == [f"{other}/out/step-4/last.pt"]
        assert f"kept in {other}/.set-aside" in run.start(f"{owns}shutil.rmtree('{other}/out')")
        assert run.kept(Path(other)) == {"start-1/out/step-4/last.pt": 4}
        assert os.listdir(other) == [".set-aside"]


@integration
def test_a_save_that_cannot_be_kept_on_a_full_disk_is_not_overwritten(run):
    run.start(SAVES)
    full = "os.link = shutil.copy2 = fail(28); "
    assert "cannot be kept (No space left on device)" in run.start(full + OVERWRITES, exits=1)
    assert pickle.loads((run.folder / "out/last.pt").read_bytes()) == 4
    assert os.listdir(run.folder) == ["out"]


@integration
def test_the_message_warns_if_the_kept_save_takes_the_room_of_the_next(run):
    run.start(SAVES)
    full = "shutil.disk_usage = lambda path: types.SimpleNamespace(free=0); "
    assert "no room for a second copy" in run.start(full + OVERWRITES)


@integration
@pytest.mark.parametrize("call", ["os.replace", "os.link", "os.unlink", "os.fchmod"])
def test_a_kill_in_the_middle_of_keeping_loses_nothing(run, call):
    run.start(SAVES)
    dies = (
        f"real = {call}\ndef dies(*words):\n    real(*words)\n"
        "    '.distroml-' in str(words) or os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    run.start(f"{dies}{call} = dies; {OVERWRITES}", exits=-signal.SIGKILL)
    run.start(OVERWRITES)
    assert list(run.kept().values()) == [4]


@integration
@pytest.mark.parametrize(
    ("option", "advice"),
    [
        ("'--resume', action='store_true'", "add --on-restart=--resume to"),
        ("'-r', '--resume-from'", "add --on-restart='--resume-from out/step-*' to"),
        ("'--resume', type=int", "only an example"),
        ("'--no-resume', action='store_true'", "only an example"),
    ],
)
def test_the_advice_names_only_an_option_that_the_script_has(run, option, advice):
    parses = (
        f"import argparse; p = argparse.ArgumentParser(); p.add_argument({option}); p.parse_args()"
    )
    run.start("train(); save('out/step-4/model.pt', 4)")
    assert advice in run.start(f"{parses}; train(); shutil.rmtree('out/step-4')")


@pytest.mark.slow
def test_the_native_writers_of_torch_and_safetensors_are_seen(run):
    saves = """
import torch, safetensors.torch, torch.distributed.checkpoint as dcp
train()
state = {'w': torch.tensor([%d])}
torch.save(state, 'a.bin'), torch.save(state, open('b', 'wb'))
safetensors.torch.save_file(state, 'c.safetensors'), dcp.save(state, checkpoint_id='d')
"""
    run.start(saves % 4)
    files = [path for path in run.folder.rglob("*") if path.is_file()]
    before = {path.relative_to(run.folder): path.read_bytes() for path in files}
    run.start(saves % 1)
    kept = run.folder / ".set-aside/run/start-1"
    assert before == {path: (kept / path).read_bytes() for path in before}
    assert not run.start("import safetensors.torch as s; s.load_file('c.safetensors')" + saves % 2)


def test_a_first_step_counts_as_the_runs_only_if_no_start_was_missed():
    history = History()
    history.begin_run()
    history.adopt(3, *history.offer(3).values())
    history.stepped(10**18)
    assert history.trained_ns == 0
