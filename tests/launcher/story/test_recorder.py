"""A run leaves a record however it ends, and a place that fails never fails the run."""

import json
import os
import signal
import threading
from pathlib import Path

import pytest

from distroml.cli import scratch
from distroml.cli.report.record import finding, places
from distroml.cli.report.record.format import new_name
from distroml.cli.report.verdicts import verdict_lines
from distroml.launcher import console, options
from distroml.launcher.cluster import Cluster, Host, RendezvousRestart
from distroml.launcher.story import copies, recorder
from distroml.launcher.story.copies import Copies, Place
from distroml.launcher.story.recorder import Pace, Recorder
from tests.cli.conftest import finish, program
from tests.cli.report.record.samples import PATH, START, incident, job
from tests.launcher.launches import until

NAME = new_name(START, "run", "0" * 8)
KILLED_ONCE = """
say(f"{os.environ.get('MY_TOKEN')} {sys.argv[1:]}")
if rank == 1 and attempt() == 0: os.kill(os.getpid(), signal.SIGKILL)
say(f"attempt {attempt()}")
wait_for("finish")
"""


@pytest.fixture
def home(tmp_path):
    return {"XDG_STATE_HOME": str(tmp_path / "home")}


def report(run, home, *words):
    result = finish(program("report", *words, cwd=run.folder, env=os.environ | home))
    assert result.code == 0, result.err
    return " ".join(result.out.split())


def recorded(home):
    """Return the record of the last run, if there is one yet."""
    is_there = (places.home(home) / places.RECORDS / places.LAST).exists()
    return finding.last_story(home, pytest.fail)[-1] if is_there else None


def test_rounds_slow_down_while_nothing_happens_and_with_their_cost():
    pace = Pace(10)
    pace.note_cost(0.001)
    assert [pace.next_pause_s() for _ in range(6)] == [1, 2, 4, 8, 10, 10]
    pace.note_news()
    pace.note_cost(1.0)
    assert (pace.next_pause_s(), pace.period_s) == (1, 10)
    for _ in range(2):
        pace.note_cost(1.0)
    assert (pace.gap_s, pace.period_s) == (20, 500)


def test_the_ends_of_ranks_that_the_launcher_has_signalled_are_no_failures():
    known = job("RUNNING", incidents=1)
    bodies = {
        PATH: job("FAILED", incidents=2),
        f"{PATH}/incidents": {"incidents": [incident(1), incident(2)]},
        f"{PATH}/timeline": {"failures": [{"number": 2}]},
    }
    assert recorder.as_of(known, bodies) == {f"{PATH}/incidents": {"incidents": [incident(1)]}}
    later = {PATH: known | {"step": 61}}
    assert recorder.as_of(known, later) == later


def test_an_unusable_home_is_said_once_and_gives_no_hint(capfd):
    kept = Copies(NAME, [], {"XDG_STATE_HOME": os.devnull})
    kept.put(b"first")
    kept.close(b"last")
    assert capfd.readouterr().err.count("record cannot be written") == 1
    assert kept.hint() == ""


def test_a_hung_home_holds_up_neither_the_exit_nor_another_place(tmp_path, home, monkeypatch, capfd):  # fmt: skip
    released = threading.Event()
    monkeypatch.setattr(places, "make_home", lambda _: released.wait() and 1 / 0)
    monkeypatch.setattr(copies, "HOME_PATIENCE_S", 0.01)
    monkeypatch.setattr(copies, "PATIENCE_S", 60)
    (root := tmp_path / "logs" / "x_aaaaaaaa").mkdir(parents=True)
    named = Copies(NAME, [copies.in_logs("my logs", root)], home)
    named.close(b"last")
    assert (root / str(NAME)).read_bytes() == b"last"
    assert (named.hint(), capfd.readouterr().err) == ("distroml report 'my logs'", "")
    Copies(NAME, [], home).close(b"last")
    assert "it does not respond" in " ".join(capfd.readouterr().err.replace("distroml-run:", "").split())  # fmt: skip
    released.set()


def test_the_users_folder_takes_over_from_a_full_disk(home, monkeypatch, capfd):
    def write(name, data):
        raise OSError(28, "Full")

    monkeypatch.setattr(copies, "HOME_PATIENCE_S", 60)
    kept = Copies(NAME, [Place("/logs", write)], home)
    kept.close(b"last")
    assert "cannot be written to /logs (Full)" in capfd.readouterr().err
    assert (places.home(home) / places.RECORDS / str(NAME)).read_bytes() == b"last"
    assert kept.hint() == "distroml report"


def test_one_launcher_of_a_large_run_lists_a_shared_home_and_no_short_record_prunes(home, monkeypatch):  # fmt: skip
    monkeypatch.setattr(copies, "HOME_PATIENCE_S", 60)
    listed, pruned, list_folder = [], [], os.listdir
    monkeypatch.setattr(os, "listdir", lambda folder: listed.append(folder) or list_folder(folder))
    calls = []
    for number in range(4):
        name, place = NAME._replace(launcher=f"{number:08}"), Place("/state", lambda *_: "", lambda: pruned.append(1))  # fmt: skip
        Copies(name, [place], home, is_large=True).close(b"last", is_whole=number == 2)
        (kept := Copies(name, [], home, is_large=True)).close(b"last", is_whole=False)
        calls.append((len(listed), len(pruned)))
    assert calls == [(2, 0), (2, 0), (2, 1), (2, 1)]
    assert kept.hint() == f"distroml report {NAME.run}"


def test_a_drills_runs_stay_out_of_the_users_folder(tmp_path, home, monkeypatch):
    monkeypatch.setattr(copies, "HOME_PATIENCE_S", 60)
    Copies(NAME, [], home | {scratch.MARK: str(tmp_path)}).close(b"last")
    assert [path.name for path in tmp_path.iterdir()] == ["distroml"]


def test_the_record_has_the_terminals_messages_whole_but_not_its_address(home, port, monkeypatch):
    monkeypatch.setattr(copies, "HOME_PATIENCE_S", 60)
    url, facts = f"http://127.0.0.1:{port}", [f"Fact {number}." for number in range(30)]
    host, cluster = Host(Path(), 1, home), Cluster(run_id="run")
    keeping = Recorder(options.parse(["train.py"], {}), host, cluster, url)
    console.say(f"dashboard at {url}/ticket")
    console.tell(verdict_lines({"summary": f"a hang with {cluster.token}", "evidence": facts}))
    keeping.end(None, "has lost its other hosts", RendezvousRestart("It is cut off."))
    keeping.close()
    (launcher,) = recorded(home).launchers
    assert launcher.said[-1][1] == ["a hang with ***", *(f"  {fact}" for fact in facts)]
    assert "ticket" not in str(launcher.said)
    assert launcher.ending.reason == "It is cut off."


@pytest.mark.integration
def test_a_run_is_reported_while_it_runs_and_after_its_launcher_was_killed(launch, home):
    line = "--no-standby --nproc-per-node 2 script.py --api-key of-the-line"
    run = launch(line, KILLED_ONCE, env=home | {"MY_TOKEN": "of-the-environment"})
    run.prints("attempt 1", 2)
    until(lambda: (found := recorded(home)) and "attempt 1" in str(found) and found.incidents)
    assert "script.py is still running" in report(run, home)
    (token_file,) = run.temporary.glob("*/token")
    secrets = "of-the-line", "of-the-environment", token_file.read_text().strip()
    run.process.kill()
    run.exits(-signal.SIGKILL)
    text = report(run, home)
    assert "rank 1 on host" in text
    assert "ended without a word" in text
    (file,) = places.records_in(places.home(home) / places.RECORDS)
    assert file.stat().st_mode & 0o777 == 0o600
    assert not [secret for secret in secrets if secret in file.read_text()]
    assert len(list(run.folder.glob("report-script-*.html"))) == 1


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--log-dir kept", "--state-dir kept", "--log-dir /dev/null"])
def test_a_completed_run_names_the_command_that_reports_on_it(launch, home, option):
    run = launch(f"--no-standby --nproc-per-node 2 {option} script.py", KILLED_ONCE, env=home)
    run.prints("attempt 1", 2)
    (run.folder / "finish").touch()
    run.exits(0)
    words = ["kept"] * ("kept" in option)
    assert f"'{' '.join(['distroml report', *words])}'" in run.err
    assert "script.py completed" in report(run, home, *words)
    assert recorded(home).job["status"] == "COMPLETED"
    assert [path.stat().st_mode & 0o777 for path in run.folder.rglob("distroml-*")] == [0o600] * len(words)  # fmt: skip


@pytest.mark.slow
def test_a_signal_is_recorded_and_blames_no_rank(launch, home):
    script = """
    signal.signal(signal.SIGINT, lambda *_: sys.exit(3))
    say("ready")
    wait_for("never")
    """
    run = launch("--no-standby script.py", script, env=home)
    run.prints("ready")
    until(lambda: (found := recorded(home)) and found.job)
    run.process.send_signal(signal.SIGINT)
    run.exits(1)
    (told,) = json.loads(report(run, home, "--json"))["runs"]
    assert (told["fate"], told["incidents"]) == ("ended", [])
    assert "was ended by SIGINT" in told["remark"]
    assert "ready" in str(recorded(home))


@pytest.mark.slow
def test_the_end_of_the_node_is_recorded(launch, home):
    run = launch("--no-standby script.py", 'say("ready"); wait_for("never")', env=home)
    run.prints("ready")
    until(lambda: (found := recorded(home)) and found.job)
    with open(f"/proc/{run.process.pid}/task/{run.process.pid}/children") as children:
        os.kill(int(children.read().split()[0]), signal.SIGKILL)
    run.exits(1)
    assert "this host's node has ended" in report(run, home)
