"""What a start, and the ``distroml checkpoint`` commands, do with a state directory. No rank runs here."""

import json
import os
import secrets
import shutil
import stat
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from distroml.cli.main import run
from distroml.errors import StoreError
from distroml.launcher import options
from distroml.launcher.cluster import Cluster, Ended, Host
from distroml.launcher.state import admission, arguments, privacy, retention
from distroml.launcher.state.privacy import Entry, Trusted
from distroml.runtime.checkpoint.kept import format, weights
from distroml.runtime.checkpoint.kept.folder import StateFolder, folder_at
from distroml.runtime.checkpoint.kept.format import Origin, StateName
from distroml.runtime.checkpoint.kept.lease import Lease
from tests.runtime.storage.stores.conftest import aws, s3_server  # noqa: F401
from tests.runtime.storage.stores.object_server import BUCKET

KEY, RENEWED = "made-up-key-31415926", "made-up-key-27182818"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("t.py").write_text("pass")
    before = os.umask(0o022)
    yield
    os.umask(before)


def line_of(words):
    return options.parse(words.split(), {})


def admit(words="--state-dir state t.py", **environ):
    return admission.admit(line_of(words), Host(Path(), 2, environ))


def refusal(*words, **environ):
    """Return the exit code and the reason of a start that ends, and has changed no file."""
    before = files()
    with pytest.raises(Ended) as ended:
        admit(*words, **environ)
    assert files() == before
    return ended.value.exit_code, str(ended.value)


def files(top="."):
    return {path: (path.stat().st_mode, path.is_file() and path.read_bytes()) for path in Path(top).rglob("*")}  # fmt: skip


def write(folder, name, words="t.py", ranks=(0, 1)):
    blobs = [b"outline", str(name).encode().ljust(format.SMALL_BYTES)]
    by_digest = {weights.digest_of(memoryview(blob)): blob for blob in blobs}
    sizes = {digest: len(blob) for digest, blob in by_digest.items()}
    origin = Origin(version="0", arguments=words.split())
    layout = format.lay_out(name, origin, next(iter(sizes)), sizes, None)
    made = {path: [by_digest[key] for key in keys] for path, keys in layout.new_packs.items()}
    for rank in ranks:
        made[format.rank_path(name, rank, 2)] = [format.encode(layout.header), blobs[0]]
    folder.create(made, lambda: None)


def train(*steps, words="--state-dir state t.py", finishes=False, **environ):
    """Do with the directory what a run does that saves at ``steps``, and return the step that it has begun with."""
    line, admitted = line_of(words), admit(words, **environ)
    folder, begun = admitted.directory.folder, admitted.found.usable
    with closing(admission.enter(line, Host(Path(), 2, environ), Cluster(run_id="a"), admitted)) as lease:  # fmt: skip
        for step in steps:
            name = StateName(lease.number, 1, step, step)
            write(folder, name, " ".join(arguments.of_line(line)))
            retention.note_whole(folder, name, line.extra.get("keep_every_n_steps"))
            folder.prune()
        if finishes:
            lease.finish(admission.finish_for(line))
    return begun and begun.name.step


def as_of_0_5_0(words="t.py", ranks=(0, 1)):
    folder = StateFolder("state")
    Lease(folder.store, "old", print).close()
    write(folder, StateName(1, 1, 1, 10), words, ranks)


def steps_in(place="state"):
    return [state.name.step for state in folder_at(place).whole_states()]


def mode_of(path):
    return stat.S_IMODE(os.stat(path).st_mode)


def test_a_new_directory_is_private_until_the_user_shares_it():
    train(10)
    assert mode_of("state") == mode_of("state/states") == 0o700
    subprocess.run(["chmod", "-R", "go+rX", "state"], check=True)
    train(20)
    assert mode_of("state") == mode_of("state/states") == 0o755


def test_open_states_are_closed_but_not_the_folder_that_holds_them():
    as_of_0_5_0()
    Path("state/runs/tensorboard").mkdir()
    assert train() == 10
    assert {mode_of(f"state/{name}") for name in ("states", "packs", "appends")} == {0o700}
    assert mode_of("state") == mode_of("state/runs") == 0o755


def test_a_setgid_folder_is_shared_with_its_group_alone():
    os.mkdir("state")
    os.chmod("state", 0o2775)
    train(10)
    assert mode_of("state/states") & 0o777 == 0o750


def test_a_state_that_everybody_can_write_needs_consent():
    train(10)
    subprocess.run(["chmod", "-R", "a+rwX", "state"], check=True)
    for words in ("--state-dir state t.py", "--state-dir new --state-from state t.py"):
        assert "every user can write" in refusal(words)[1]
    assert train(words="--state-dir state --accept-changes t.py") == 10
    subprocess.run(["chmod", "go-rwx", "state/states", "state/packs"], check=True)
    os.chmod("state", 0o777)
    assert train() == 10


@pytest.mark.parametrize(
    ("entry", "has_modes", "stranger"),
    [
        (Entry(7, 7, 0o664, 0o775), True, ""),
        (Entry(7, 54321, 0o664, 0o775), True, "group 54321"),
        (Entry(7, 54321, 0o666, 0o700), True, ""),
        (Entry(54321, 7, 0o600, 0o700), True, "user 54321"),
        (Entry(54321, 7, 0o777, 0o777), False, ""),
    ],
)
def test_who_counts_as_a_stranger(entry, has_modes, stranger):
    assert (
        privacy.stranger_of(entry, Trusted(frozenset([7]), frozenset([7]), has_modes)) == stranger
    )


@pytest.mark.parametrize(
    ("form", "values", "is_change", "is_shown"),
    [
        ("--api-key {}", (KEY, RENEWED), False, False),
        ("--password={}", ("1234", "abc"), False, False),
        ("hub.token={}", (KEY, RENEWED), False, False),
        ("--db postgres://me:{}@host/db", (KEY, RENEWED), False, False),
        ('--config {{"api_key":"{}"}}', (KEY, RENEWED), False, False),
        ("--tokens {}", ("1000000", "2000000"), True, True),
        ("--budget-token {}", ("1000000", "2000000"), True, True),
        ('--config {{"budget_token":{}}}', ("1000000", "2000000"), True, False),
        ("--split-key {}", ("validation", "training"), True, False),
    ],
)
def test_a_credential_is_no_change_and_a_setting_is(form, values, is_change, is_shown):
    first, second = (arguments.masked(form.format(value).split()) for value in values)
    assert (first != second) == is_change
    assert (values[0] in " ".join(first)) == is_shown
    assert arguments.masked(first) == first


def test_a_key_that_an_old_state_has_in_clear_is_neither_compared_nor_shown():
    as_of_0_5_0(f"t.py --api-key {KEY} --lr 1")
    assert "made-up" not in refusal("--state-dir state t.py --lr 2")[1]
    assert train(words=f"--state-dir state t.py --api-key {RENEWED} --lr 1") == 10


def test_a_url_with_a_credential_is_not_repeated():
    with pytest.raises(StoreError) as error:
        admit(f"--state-dir s3://me:{KEY}@bucket/state t.py")
    assert KEY not in str(error.value)


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        ("rm -r packs", "is missing"),
        ("truncate -s 100 packs/*/*", "has 100 of 16,384 bytes"),
        ("truncate -s -1 states/*/rank-00001*", "bytes"),
        ("truncate -s 0 states/*/rank-00001*", "does not begin like"),
        ("rm states/*/rank-00001*", "lacks the file of rank 1"),
        ("rm -r states", "states/ are missing"),
        ("rm -r states runs", "so are those in runs/"),
    ],
)
def test_a_directory_whose_only_state_is_unusable_ends_the_run(damage, said):
    train(10)
    subprocess.run(["sh", "-c", damage], cwd="state", check=True)
    code, reason = refusal("--state-dir state --accept-changes t.py")
    assert code == 1
    assert said in reason
    assert run(["checkpoint", "verify", "state"]) == 74


def test_a_first_write_that_was_killed_starts_over():
    as_of_0_5_0(ranks=[0])
    assert train() is None


def test_a_state_that_is_still_being_copied_outlasts_the_run_that_passes_it_over(capfd):
    train(10, 60)
    late = next(Path("state/states").glob("*-60"))
    late.rename("late")
    assert train(20, 30, 40) == 10
    Path("late").rename(late)
    assert train(50) == 40
    assert "--state-from state@60" in capfd.readouterr().err
    assert run(["checkpoint", "verify", "state", "--step", "60"]) == 0


def test_states_that_came_without_their_runs_do_not_outrank_newer_ones():
    train()
    train(10)
    shutil.rmtree("state/runs")
    train(20)
    assert train() == 20


@pytest.mark.parametrize("finishes", [False, True])
def test_a_task_of_an_array_takes_only_its_own_run(finishes):
    Path("t.py").write_text("seed = os.environ['SLURM_ARRAY_TASK_ID']" * (not finishes))
    train(10, SLURM_ARRAY_TASK_ID="0")
    assert train(20, finishes=finishes, SLURM_ARRAY_TASK_ID="0") == 10
    code, reason = refusal(SLURM_ARRAY_TASK_ID="1")
    assert code == 2
    assert "task 0 of a job array, and this is task 1" in reason
    assert train(words="--state-dir state --accept-changes t.py", SLURM_ARRAY_TASK_ID="1") == 20
    assert train(SLURM_ARRAY_TASK_ID="1") == 20


def test_tasks_that_the_script_does_not_tell_apart_continue_each_other():
    train(10, SLURM_ARRAY_TASK_ID="0")
    assert train(SLURM_ARRAY_TASK_ID="1") == 10


def test_a_finished_run_is_compared_as_far_as_the_launcher_can():
    train(finishes=True)
    code, reason = refusal()
    assert code == 0
    assert "were not compared" in reason
    assert refusal("--state-dir state t.py --lr 2")[0] == 2
    Path("t.py").write_text("epochs = 9")
    assert "t.py has changed" in refusal()[1]


def test_a_run_whose_directory_is_deleted_is_told_and_keeps_it():
    store, told = StateFolder("state").store, []
    with closing(Lease(store, "a", print, on_cleared=lambda: told.append(1))) as lease:
        shutil.rmtree("state")
        lease.check()
        lease.check()
        with closing(Lease(store, "a", print)) as other_host:
            assert (told, other_host.token) == ([1], lease.token)


def test_states_at_a_wide_interval_and_pinned_ones_stay(capsys):
    train(30, 110, 150, 190, 420, 430, words="--state-dir state --keep-every-n-steps 100 t.py")
    assert run(["checkpoint", "pin", "state", "--step", "430"]) == 0
    train(510, 520, 530)
    assert steps_in() == [530, 520, 430, 420, 110]
    assert all(run(["checkpoint", "rm", "state", "--step", step]) for step in ("420", "530", "7"))
    for command, step in ("unpin", "420"), ("rm", "420"), ("unpin", "430"):
        assert run(["checkpoint", command, "state", "--step", step]) == 0
    train(540)
    capsys.readouterr()
    assert run(["checkpoint", "list", "state", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["states"]
    assert [(row["step"], row["is_pinned"]) for row in rows] == [(540, False), (530, False), (110, True)]  # fmt: skip
    assert len(os.listdir("state/packs")) == 3


def test_a_state_that_is_being_deleted_cannot_be_pinned():
    train(10)
    folder = StateFolder("state")
    with folder.ledger.dooming(folder.states()[0].name):
        assert run(["checkpoint", "pin", "state", "--step", "10"]) != 0
    assert not folder.ledger.pins()


def test_verify_finds_one_flipped_bit_without_torch():
    train(10, 20)
    pack = next(Path("state/packs").glob("*-10/*"))
    pack.write_bytes(pack.read_bytes()[:-1] + b"!")
    program = "import sys; sys.modules['torch'] = None; from distroml.cli.main import run; sys.exit(run(sys.argv[1:]))"  # fmt: skip
    command = [sys.executable, "-c", program, "checkpoint", "verify", "state", "--json"]
    ended = subprocess.run(command, capture_output=True, check=False, timeout=60)
    assert ended.returncode == 74
    assert [row["ok"] for row in json.loads(ended.stdout)["verified"]] == [True, False]


@pytest.fixture
def bucket(s3_server, aws):  # noqa: F811
    return f"s3://{BUCKET}/{secrets.token_hex(8)}/{{}}?endpoint={s3_server}"


@pytest.mark.parametrize("kind", ["folder", pytest.param("bucket", marks=pytest.mark.slow)])
def test_a_branch_leaves_its_source_untouched_and_the_same_command_continues_it(request, kind):
    form = "{}" if kind == "folder" else request.getfixturevalue("bucket")
    old, new = form.format("state"), form.format("new")
    train(words=f"--state-dir {old} t.py")
    train(10, 20, words=f"--state-dir {old} t.py", finishes=True)
    before, words = files("state"), f"--state-dir {new} --state-from {old}@10 t.py"
    assert train(11, words=words) == 10
    assert files("state") == before
    assert [state.name.run for state in folder_at(new).states()] == [3, 2]
    assert run(["checkpoint", "verify", new]) == 0
    folder_at(old).store.delete("states")
    assert train(12, 13, words=words) == 11
    assert folder_at(new).ledger.branch().state.run == 2


def test_a_copy_that_was_interrupted_is_completed_with_the_same_state(monkeypatch):
    train(10)
    words, copy = "--state-dir new --state-from state t.py", StateFolder.copy_from

    def dying(folder, source, paths, check):
        copy(folder, source, paths[:1], check)
        if len(paths) > 1:
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(StateFolder, "copy_from", dying)
        with pytest.raises(KeyboardInterrupt):
            admit(words)
    assert "add --state-from state" in refusal("--state-dir new t.py")[1]
    train(20)
    assert train(words=words) == 10


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--state-dir state --state-from ./state@10 t.py", "To go back, name a new --state-dir"),
        ("--state-dir state --state-from branch t.py", "has a run of its own"),
        ("--state-dir branch --state-from state@20 t.py", "has begun with step 10 of state"),
        ("--state-dir new --state-from state@15 t.py", "it has these steps: 20, 10"),
        ("--state-dir new --state-from typo t.py", "has no whole state"),
        ("--state-dir new --state-from state t.py --lr 2", "'--lr 2' is new"),
    ],
)
def test_a_branch_that_cannot_be_made_is_refused(words, said):
    train(10, 20)
    train(words="--state-dir branch --state-from state@10 t.py")
    assert said in refusal(words)[1]
