"""What scripts find after a restart, by how they write."""

from __future__ import annotations

import errno
import fcntl
import os
import time
from collections.abc import Callable

import pytest

from distroml.errors import InvalidSpec
from distroml.runtime.workspace.workdir import agreement, working
from distroml.runtime.workspace.workdir.backup import capturing, copier, versions
from distroml.runtime.workspace.workdir.detection import changes, evidence, inotify, saves
from distroml.runtime.workspace.workdir.layout import locked
from tests.runtime.workspace.workdir.world import World, bounded, until

pytestmark = pytest.mark.integration

Said = Callable[[], str]


def trainer(step: int) -> dict[str, str]:
    names = ("model.safetensors", "optimizer.pt", "trainer_state.json")
    return {f"out/checkpoint-{step}/{name}": str(step) for name in names}


@pytest.mark.parametrize("kernel", ["linux", "no leases", "no watches"])
def test_a_file_that_is_half_rewritten_goes_back(
    world: World, said: Said, kernel: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(
        descriptor: int, command: int, *more: int, real: Callable[..., int] = fcntl.fcntl
    ) -> int:
        if command == fcntl.F_SETLEASE:
            raise OSError(errno.EINVAL, "Invalid argument")
        return real(descriptor, command, *more)

    if kernel == "no leases":
        monkeypatch.setattr(fcntl, "fcntl", refuse)
    if kernel == "no watches":
        monkeypatch.setattr(inotify, "MAX_WATCHES", 0)
    (rank,) = world.start("a")
    assert not rank.folder.saved
    world.save(rank, {"out/ckpt.pt": "whole"})
    written_ns = (rank.folder.path / "out/ckpt.pt").stat().st_mtime_ns
    rank.do("begin('out/ckpt.pt', 'half of the next')")
    until(lambda: rank.ledger.opened, "a look at the open file")
    (rank,) = world.restart("a")
    assert rank.files == {"out/ckpt.pt": "whole"}
    assert (rank.folder.path / "out/ckpt.pt").stat().st_mtime_ns == written_ns
    assert rank.folder.saved
    assert "out/ckpt.pt was being written" in said()
    assert "moved to .set-aside, see 'distroml files job-1': out/ckpt.pt" in said()
    until(lambda: world.set_aside == {"1/a/out/ckpt.pt": "half of the next"}, "the commit")
    until(lambda: not rank.run.set_aside.exists(), "its room to be freed")


def test_a_file_that_a_death_has_closed_is_not_taken_although_no_worker_says_so(
    world: World,
) -> None:
    first, second = world.start("aa")
    world.save(second, {"ckpt.pt": "whole"})
    second.do("begin('ckpt.pt', 'half of the next')")
    second.kill()
    first.do("step(); time.sleep(0.2); step()")
    assert world.restart("aa")[0].files["ckpt.pt"] == "whole"


@pytest.mark.parametrize("is_whole", [True, False])
def test_a_save_that_nobody_saw_counts_where_its_format_shows_that_it_is_whole(
    world: World, is_whole: bool
) -> None:
    (rank,) = world.start("a")
    world.save(rank, first := {"state.json": '{"step": 1}', "z.json": '{"step": 1}'})
    rank.folder.pause()
    second = {
        "state.json": '{"step": 2}',
        "z.json": '{"step": 2' + "}" * is_whole,
        "killed-once": "",
    }
    with locked(rank.run.lock, bounded()):  # free once the last look is over
        rank.write(second)
    assert world.restart("a")[0].files == (second if is_whole else first)


def test_a_rename_just_before_the_kill_counts(world: World) -> None:
    (rank,) = world.start("a")
    world.save(rank, {"ckpt.pt": "1"})
    rank.do("write('ckpt.pt.tmp', '2'); os.replace('ckpt.pt.tmp', 'ckpt.pt')")
    assert world.restart("a")[0].files == {"ckpt.pt": "2"}


@pytest.mark.parametrize("written", [0, 1, 2])
@pytest.mark.parametrize("before", [{}, trainer(10)], ids=["first", "second"])
def test_a_checkpoint_directory_that_lacks_files_goes_back_with_the_open_log(
    world: World, written: int, before: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copier, "QUIET_S", 60)
    monkeypatch.setattr(evidence, "QUIET_S", 60)
    (rank,) = world.start("a")
    events = "out/runs/events.out.tfevents.1.host"
    rank.do(f"begin({events!r}, 'one')")
    world.until_committed({events: "one"}, training=True)
    world.save(rank, before)
    rank.do("os.mkdir('out/checkpoint-20')", "print(' two', file=left_open[0], flush=True)")
    rank.write(half := dict(list(trainer(20).items())[:written]))
    (rank,) = world.restart("a")
    assert rank.files == before | {events: "one"}
    assert not (rank.folder.path / "out/checkpoint-20").exists()
    assert rank.folder.saved == bool(before)
    taken_back = {f"1/a/{path}": text for path, text in (half | {events: "one two\n"}).items()}
    until(lambda: world.set_aside == taken_back, "all that was taken back to be committed")


def test_a_table_that_is_half_written_goes_whatever_its_name(world: World) -> None:
    (rank,) = world.start("a")
    rank.do(r"begin('train.csv', 'a,1\n')")
    until(lambda: rank.ledger.opened, "a look at the open file")
    assert not list(world.restart("a")[0].folder.path.iterdir())


def test_an_old_checkpoint_is_given_up_only_for_a_whole_new_one(world: World) -> None:
    (rank,) = world.start("a")
    world.save(rank, trainer(10))
    rank.do("begin('out/checkpoint-20/model.safetensors', '2'); shutil.rmtree('out/checkpoint-10')")
    (rank,) = world.restart("a")
    assert rank.files == trainer(10)
    world.save(rank, trainer(20))
    rank.do("shutil.rmtree('out/checkpoint-10')")
    assert world.restart("a")[0].files == trainer(20)


def test_files_that_are_saved_together_go_back_together(world: World) -> None:
    (rank,) = world.start("a")
    world.save(rank, first := {"a": "1", "b": "1"})
    for nodes in ("a", "b", "b"):  # the node that takes over knows how the script saves
        rank.write({"a": "2"})
        until(lambda: "a" in rank.ledger.closed, "a look at the first file")  # noqa: B023
        (rank,) = world.restart(nodes)
        assert rank.files == first


def test_a_first_save_that_turns_out_to_go_on_is_taken_back(world: World) -> None:
    (rank,) = world.start("a")
    world.step()
    rank.write({"model.pt": "1"})
    world.until_committed({"model.pt": "1"})
    rank.do("begin('optimizer.pt', '1')")
    until(lambda: rank.ledger.opened, "a look at the open file")
    assert world.restart("a")[0].files == {}


@pytest.mark.parametrize("nodes", ["a", "b"])
def test_a_presumed_save_stays_unless_the_script_then_fails_at_its_start(
    world: World, said: Said, nodes: str
) -> None:
    (rank,) = world.start("a")
    world.save(rank, {"vocabulary": "1"})
    rank.write({"model": "1"})
    world.until_committed({"model": "1"})
    assert world.restart("a")[0].files == {"vocabulary": "1", "model": "1"}
    until(lambda: world.log.job().folder.parts[0].fallback, "the commit of the fallback")
    world.until_committed({"model": "1"})
    assert world.restart(nodes, failed_at_start=True)[0].files == {"vocabulary": "1"}
    assert "the script failed at its start" in said()
    until(lambda: "1" in world.set_aside.values(), "the model to be set aside")


@pytest.mark.parametrize("is_long", [False, True])
def test_a_lost_node_may_have_gone_on_saving_after_a_short_pause(
    world: World, is_long: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    patience_s = saves.QUIET_S + 0.5 if is_long else 600
    for module in (agreement, saves):
        monkeypatch.setattr(module, "SAVE_TIMEOUT_S", patience_s)
    (rank,) = world.start("a")
    world.step()
    rank.write({"model": "1"})
    world.until_committed({"model": "1"})
    if is_long:
        newest = lambda: world.log.job().folder.parts[0].moments[-1]  # noqa: E731
        until(lambda: newest().until_s - newest().since_s >= patience_s, "the pause to count")
    assert world.restart("b")[0].files == ({"model": "1"} if is_long else {})


@pytest.mark.parametrize(
    "runner",
    [
        "threading.Thread(target=save).start()",
        "from concurrent.futures import ThreadPoolExecutor; pool = ThreadPoolExecutor(); pool.submit(save)",
        "work = queue.Queue(); threading.Thread(target=lambda: [one() for one in iter(work.get, 0)]).start(); work.put(save)",
    ],
)
def test_steps_do_not_end_the_save_of_a_thread(world: World, runner: str) -> None:
    (rank,) = world.start("a")
    world.step()
    rank.do(
        "go = threading.Event(); save = lambda: (write('a', '1'), go.wait(), write('b', '1'))",
        runner,
    )
    until(lambda: "a" in rank.ledger.closed, "a look at the first file")
    rank.do("[(step(), time.sleep(0.02)) for _ in range(20)]")
    assert world.committed == {}
    rank.do("go.set()")
    world.until_committed({"a": "1", "b": "1"}, training=True)


def test_a_thread_that_writes_all_the_time_does_not_hold_saves_up(world: World) -> None:
    (rank,) = world.start("a")
    world.step()
    rank.do("forever(lambda n: write('heartbeat', str(n)), 0.05)")
    world.save(rank, {"ckpt.pt": "1"})
    assert rank.ledger.moments[-1].basis == "step"


def test_a_script_that_declares_its_saves_finds_the_last_declared_one(
    world: World, said: Said
) -> None:
    (rank,) = world.start("a")
    rank.do("write('model', '1'); write('step', '1'); saved(); write('model', '2')")
    rank.do("[(step(), time.sleep(0.02)) for _ in range(10)]")
    assert world.restart("a")[0].files == {"model": "1", "step": "1"}
    assert "distroml.saved() was not called" in said()


@pytest.mark.parametrize("nodes", ["a", "b"])
@pytest.mark.parametrize("training", [True, False])
def test_a_map_is_kept_with_the_file_that_counts_its_rows(
    world: World, nodes: str, training: bool
) -> None:
    (rank,) = world.start("a")
    rank.do("write('rows', '0000'); file = open('rows', 'r+b'); rows = mmap.mmap(file.fileno(), 4)")
    for done in (1, 2):
        rank.do(f"rows[{done - 1}] = ord('1'); write('done', '{done}')")
        world.until_committed({"done": str(done)}, training=training)
    assert world.restart(nodes)[0].files == {"rows": "1100", "done": "2"}


def test_a_move_keeps_empty_directories_and_the_order_in_time(world: World) -> None:
    (rank,) = world.start("a", code={"out/step_5000/state": "shipped"})
    for step in (900, 1200):
        world.save(rank, {f"out/step_{step}/state": str(step)})
    rank.do("os.mkdir('empty')")
    rank.finish()
    times = {path.name: path.stat().st_mtime_ns for path in rank.folder.path.glob("out/step_???*")}
    root = world.restart("b")[0].folder.path
    found = sorted(root.glob("out/*"), key=lambda path: path.stat().st_mtime_ns)
    assert [path.name for path in found] == ["step_5000", "step_900", "step_1200"]
    assert found[-1].stat().st_mtime_ns == times["step_1200"]
    assert (root / "empty").is_dir()
    changed = [(path / "state").stat().st_ctime_ns for path in found]
    assert changed == sorted(changed)


@pytest.mark.parametrize("nodes", ["aa", "ab"])
def test_what_a_survivor_wrote_stays_and_only_what_a_death_cut_short_goes(
    world: World, nodes: str
) -> None:
    survivor, other = world.start(nodes)
    world.save(other, {"other.json": "{}"})
    survivor.write(files := {"checkpoint-10/model.pt": "1"})
    other.do("begin('other.json', '{\"half')")
    for rank in world.restart(nodes, survivors=(0,)):
        assert rank.files == files | {"other.json": "{}"}


def test_a_file_that_a_survivor_closes_after_the_death_stays(world: World) -> None:
    survivor, other = world.start("aa")
    survivor.do("begin('model.pt', '1')")
    other.do("begin('other.pt', 'half')")
    until(lambda: survivor.ledger.opened.keys() == {"model.pt", "other.pt"}, "a look")
    other.kill()
    survivor.do("left_open.pop().close()")
    assert world.restart("aa", survivors=(0,))[0].files == {"model.pt": "1"}


@pytest.mark.parametrize(
    ("stall_s", "scan_s"), [(0, 0), (0.3, 0), (0, 0.2)], ids=["idle", "slow disk", "slow scans"]
)
def test_a_script_that_is_never_quiet_makes_progress(
    world: World, monkeypatch: pytest.MonkeyPatch, stall_s: float, scan_s: float
) -> None:
    probe = changes.ChangeFinder.probe
    monkeypatch.setattr(
        changes.ChangeFinder, "probe", lambda *given: (probe(*given), time.sleep(scan_s))
    )
    (rank,) = world.start("a")
    write = f"time.sleep(0.02 + {stall_s} * (n % 10 == 0)), left_open[0].write(str(n))"
    rank.do(
        f"forever(lambda n: (begin('ckpt.pt', f'{{n}} '), {write}, left_open.pop().close()), 0.003)"
    )
    until(lambda: int(world.committed.get("ckpt.pt", "0").split()[0]) >= 20, "a later save")
    begun, ended = world.restart("a")[0].files["ckpt.pt"].split()
    assert int(begun) == int(ended) >= 20


def test_versions_that_were_replaced_take_no_room(world: World) -> None:
    (rank,) = world.start("a")
    for step in range(5):
        world.save(rank, {"ckpt.pt": str(step)})
    until(lambda: len(list(rank.run.versions.iterdir())) <= 2, "old versions to go")


def test_what_is_appended_to_stays_and_is_nothing_to_resume_from(world: World) -> None:
    (rank,) = world.start("a")
    rank.do(r"begin('trace', '1\n', 'a')")
    world.save(rank, {"steps.txt": "1\n", "config.json": "{}"})
    world.until_committed({"trace": "1\n"})
    rank.do(r"write('steps.txt', '2\n', 'a'); begin('trace', '2\n', 'a')")
    for rank in world.restart("ab"):
        assert rank.files == {"trace": "1\n2\n", "steps.txt": "1\n2\n", "config.json": "{}"}
        assert not rank.folder.saved


@pytest.mark.parametrize("keep", [("out/", "!*.raw"), ("!data/", "!*.raw")])
def test_what_keep_leaves_out_is_neither_copied_nor_touched(
    world: World, keep: tuple[str, ...]
) -> None:
    (rank,) = world.start("a", keep=keep)
    files = dict.fromkeys(("out/é b.pt", "out/x.raw", "data/x.bin", "out/__pycache__/x.pyc"), "1")
    rank.write(files)
    rank.finish()
    assert world.committed == {"out/é b.pt": "1"}
    assert world.restart("a")[0].files == files


def test_a_bad_pattern_is_named(world: World) -> None:
    with pytest.raises(InvalidSpec, match=r"keep: .*gitignore"):
        world.start("a", keep=("out\\",))


def test_odd_files_do_not_keep_others_from_being_kept(world: World, said: Said) -> None:
    (rank,) = world.start("a")
    rank.do(
        r"os.mkfifo('pipe'); write('\udcff', ''); os.symlink('../nowhere', 'data'); os.symlink('\udcff', 'odd'); write('run', '1'); os.chmod('run', 0o755)"
    )
    rank.finish()
    assert world.committed == {"data": "../nowhere", "run": "1"}
    assert "not UTF-8" in said()
    assert "odd is not kept" in said()
    root = world.restart("b")[0].folder.path
    assert (root / "data").is_symlink()
    assert os.access(root / "run", os.X_OK)


@pytest.mark.parametrize(
    ("limit", "told"),
    [
        ((versions, "RESERVE_BYTES", 2**62), "no space"),
        ((capturing, "MAX_FILES", 0), "more than 0 files"),
    ],
)
def test_what_there_is_no_room_for_is_told_and_stays_where_it_is(
    world: World,
    said: Said,
    monkeypatch: pytest.MonkeyPatch,
    limit: tuple[object, str, int],
    told: str,
) -> None:
    monkeypatch.setattr(*limit)
    monkeypatch.setattr(working, "STORE_WAIT_S", 0)
    (rank,) = world.start("a")
    rank.do("write('ckpt.pt', '1'); saved()")
    until(lambda: told in said(), "the notice")
    (rank,) = world.restart("a")
    assert (rank.files, rank.folder.saved) == ({"ckpt.pt": "1"}, True)
    rank.finish()
    assert f"They stay in {rank.folder.path}" in said()
    assert rank.run.only_copy.exists()
    (note,) = world.log.job().unstored
    assert told in note.problem
    assert note.kind.is_limit == ("files" in told)


def test_a_dataset_of_too_many_files_does_not_crowd_saves_out(
    world: World, said: Said, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capturing, "MAX_FILES", 10)
    (rank,) = world.start("a")
    rank.write(images := {f"out/images/{number}.png": "1" for number in range(20)})
    world.save(rank, {"out/ckpt.pt": "1"})
    assert "out/images/ is not kept" in said()
    assert world.restart("a")[0].files == images | {"out/ckpt.pt": "1"}
    world.ranks[0].finish()
    assert "some of its files on node a are not stored: out/images" in world.log.job().unstored_text


def test_a_store_that_is_away_is_told_and_tried_again(world: World, said: Said) -> None:
    world.copies["a"].cut_off = True
    (rank,) = world.start("a")
    rank.do("write('ckpt.pt', '1'); saved()")
    until(lambda: "the store does not answer" in said(), "the notice")
    world.copies["a"].cut_off = False
    world.until_committed({"ckpt.pt": "1"})


@pytest.mark.parametrize("order", [1, -1])
def test_keeping_goes_on_until_the_last_script_of_a_node_is_done(world: World, order: int) -> None:
    first, last = world.start("aa")[::order]
    first.finish()
    last.do("write('ckpt.pt', '1'); saved()")
    world.until_committed({"ckpt.pt": "1"})
    last.do("os.remove('ckpt.pt')")
    last.write(trainer(10))
    last.finish()
    assert world.committed == trainer(10)


@pytest.mark.parametrize("by_itself", [True, False])
def test_a_save_on_the_way_out_is_set_aside_if_a_signal_ended_it(
    world: World, by_itself: bool
) -> None:
    saver, other = world.start("aa")
    other.finish(whole=False, stopped=True)
    saver.write(trainer(10))
    saver.finish(whole=by_itself, stopped=True)
    assert world.committed == (trainer(10) if by_itself else {})
    assert len(world.set_aside) == (0 if by_itself else 3)


def test_a_script_that_fails_leaves_its_files(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(working, "FAILED_S", 60)
    for rank in world.start("aa"):
        report = {f"report-{rank.join.rank}.json": '{"loss": "nan"}'}
        rank.write(report)
        rank.kill()
        rank.folder.leave_failed(by_itself=True)
        assert report.items() <= world.committed.items()


def test_a_failure_that_may_end_the_job_waits_for_a_slow_commit(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So its files are there as soon as the job is FAILED."""
    monkeypatch.setattr(working, "FAILED_S", 0)
    (rank,) = world.start("a")
    rank.write({"report.json": '{"loss": "nan"}'})
    rank.kill()
    rank.folder.leave_failed(by_itself=True, waiting=lambda: None)
    assert "report.json" in world.committed
    assert not rank.run.only_copy.exists()


def test_an_absolute_link_within_the_folder_holds_on_another_node(world: World) -> None:
    (rank,) = world.start("a")
    rank.write({"out/model.bin": "1"})
    rank.do("os.symlink(os.path.abspath('out/model.bin'), 'out/last.bin')")
    rank.finish()
    (rank,) = world.restart("b")
    assert str((rank.folder.path / "out/last.bin").readlink()) == "model.bin"


@pytest.mark.parametrize("after_the_request", [True, False])
def test_an_unusual_last_save_counts_if_it_answers_a_stop_and_else_is_set_aside(
    world: World, after_the_request: bool
) -> None:
    (rank,) = world.start("a")
    world.save(rank, trainer(10))
    rank.folder.pause()
    rank.write({"out/checkpoint-20/model.safetensors": "last"})
    rank.finish(stopped=True, asked_ns=1 if after_the_request else time.time_ns())
    assert ("last" in world.committed.values()) is after_the_request
    assert ("last" in world.set_aside.values()) is not after_the_request


def test_the_files_of_a_script_that_fails_while_the_store_does_stay(world: World) -> None:
    world.copies["a"].cut_off = True
    (rank,) = world.start("a")
    rank.write({"ckpt.pt": "1"})
    rank.kill()
    rank.folder.leave_failed(by_itself=True)
    assert rank.run.only_copy.exists()


def test_a_best_model_that_is_deleted_before_the_next_is_whole_comes_back(world: World) -> None:
    (rank,) = world.start("a")
    world.save(rank, {"best_1.pt": "1"})
    rank.do("os.remove('best_1.pt')")
    assert world.restart("a")[0].files == {"best_1.pt": "1"}
