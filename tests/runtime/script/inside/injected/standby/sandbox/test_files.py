"""A script in the sandbox sees its own changes to files as it would outside, and nobody else sees them."""

from pathlib import Path

import pytest

from tests.runtime.script.inside.injected.standby.sandbox.scripts import FILES, Run

pytestmark = pytest.mark.integration

IMPORTS = "import gzip, logging, tarfile, zipfile; from os import rmdir"
CHANGES = """
    top = os.getcwd()
    def tree():
        for parent, folders, files in sorted(os.walk(top)):
            for path in sorted(Path(parent, name) for name in folders + files):
                is_text = path.is_file() and path.suffix not in (".gz", ".zip", ".tar")
                yield os.path.relpath(path, top), path.is_symlink(), is_text and path.read_text()
    seen = []
    for change in [
        "open('log.txt', 'a').write('3')",
        "open('log.txt', 'r+').write('0')",
        "open('log.txt', 'w').name",
        "open('log.txt', 'x')",
        "open('missing/new', 'w')",
        "open('log.txt/new', 'w')",
        "open('out', 'w')",
        "open('')",
        "Path('latest/extra').write_text('through a link')",
        "os.makedirs('a/b/c')",
        "os.mkdir('out')",
        "os.makedirs('out', exist_ok=True)",
        "rmdir('out')",
        "os.remove('out')",
        "os.remove('missing')",
        "os.close(os.open(b'a/b/raw', os.O_WRONLY | os.O_CREAT))",
        "sorted(os.listdir(b'a/b'))",
        "sorted(entry.path for entry in os.scandir('out/'))",
        "sorted(glob.glob('**/*.pt', recursive=True)), sorted(map(str, Path('a').rglob('*')))",
        "shutil.copy2('out/checkpoint-4/model.pt', 'a/copy.pt')",
        "shutil.copytree('out', 'a/tree')",
        "os.link('out/checkpoint-8/model.pt', 'a/link.pt')",
        "os.rename('out/checkpoint-4', 'out/checkpoint-8')",
        "os.rename('out/checkpoint-4', 'out/old')",
        "os.path.islink('out/old/model.pt'), os.path.getsize('out/old/model.pt')",
        "os.replace('a/copy.pt', 'out/checkpoint-8/model.pt')",
        "os.symlink('../out/old', 'a/best'), os.readlink('a/best')",
        "os.path.relpath(os.path.realpath('a/best/model.pt')), [e.name for e in os.scandir('a/best')]",
        "os.truncate('out/old/model.pt', 0)",
        "os.chmod('log.txt', 0o600), oct(os.stat('log.txt').st_mode)",
        "os.utime('log.txt', (5, 5)), os.path.getmtime('log.txt')",
        "Path('flag').touch()",
        "os.chdir('a/b'), os.path.relpath(os.getcwd(), top)",
        "Path('../../log.txt').write_text('from below'), sorted(os.listdir())",
        "sorted(entry.name for entry in os.scandir('../../out')), os.chdir(top)",
        "shutil.rmtree('out')",
        "os.path.exists('latest'), os.path.lexists('latest')",
        "os.mkdir('out'), os.listdir('out')",
        "os.close((made := tempfile.mkstemp(dir='out'))[0]), os.rename(made[1], 'out/atomic')",
        "shutil.move(tempfile.mkstemp()[1], 'out/from-temporary')",
        "shutil.move(tempfile.mkdtemp(), 'out/folder')",
        "tempfile.NamedTemporaryFile(dir='out').write(b'1'), tempfile.TemporaryFile(dir='a').write(b'1')",
        "gzip.open('a/x.gz', 'wt').close(), zipfile.ZipFile('a/x.zip', 'w').close()",
        "tarfile.open('a/x.tar', 'w').close()",
        "logging.FileHandler('out/train.log').close()",
        "shutil.move('a', 'out/a')",
    ]:
        try:
            result = repr(eval(change))
        except OSError as error:
            result = type(error).__name__, error.errno, error.filename
        seen.append(f"{change} {result} {list(tree())}")
"""


def test_a_script_sees_what_it_would_see_outside(run: Run, tmp_path: Path) -> None:
    shows = "print(*seen, sep='\\n')"
    before = run.state()
    inside = run.succeed(f"{IMPORTS}; discard()", CHANGES, "sandbox.leave()", shows)
    assert (
        inside.splitlines() == Run(tmp_path / "plain").succeed(IMPORTS, CHANGES, shows).splitlines()
    )
    assert run.state() == before
    assert not list(run.program.glob("shadow*"))


def test_leaving_creates_what_the_setup_made_and_overwrites_nothing(run: Run) -> None:
    run.succeed("""
        enter()
        shutil.rmtree("out")
        os.makedirs("out/dated/empty")
        log = open("log.txt", "w")
        os.chdir("out/dated")
        Path("config.yaml").write_text("setup")
        table = open("table.csv", "w")
        print("header", file=log); print("header", file=table)
        sandbox.begin_steps()
        Path("config.yaml").write_text("garbage"); Path("model.pt").write_text("garbage")
        print("garbage", file=log); print("garbage", file=table)
        sandbox.leave(lambda: print(os.listdir("out"), file=open("guards.txt", "w")))
        print("real", file=log); print("real", file=table)
        assert os.path.isdir("empty") and os.readlink("/proc/self/cwd").endswith("files/out/dated")
    """)
    texts = run.texts()
    assert "dated" not in texts.pop("guards.txt")
    assert texts == FILES | {
        "log.txt": "1\n2\nreal\n",
        "out/dated/config.yaml": "setup",
        "out/dated/table.csv": "header\nreal\n",
    }


def test_the_guards_of_a_restart_see_only_what_leaving_creates(run: Run) -> None:
    output = run.succeed("""
        enter()
        os.mkdir("dated"); log = open("dated/train.log", "a")
        recorder = rank.undo_log(1); recorder.begin_setup()
        open("other.log", "a").close(); os.remove("other.log")
        sandbox.begin_steps()
        shutil.rmtree("out"); open("step.log", "a").close()
        noted = [*recorder.log.made, *recorder.opened.appended, *recorder.log.roots, *recorder.opened.files()]
        sandbox.leave()
        discard(); print("garbage", file=log); sandbox.leave()
        assert not noted and [file for file, _ in recorder.opened.files()] == [log]
        print("four", file=log, flush=True)
        print(*map(os.path.relpath, [*recorder.log.made, *recorder.opened.appended]), *dict(recorder.tally.amounts.values()))
    """)
    assert output == "dated dated/train.log dated/train.log 5\n"


@pytest.mark.integration("open")
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("posix.remove('log.txt')", "removes"),
        ("io.FileIO('latest/model.pt', 'w')", "changes"),
        ("os.fchmod(os.open('log.txt', os.O_RDONLY), 0o600)", "changes"),
        ("sqlite3.connect('runs.db')", "changes"),
        ("fcntl.flock(open('log.txt'), fcntl.LOCK_EX)", "locks"),
        (
            "fcntl.flock(lock := open('lock', 'w'), fcntl.LOCK_EX); sandbox.begin_steps()",
            "keeps a lock",
        ),
        ("mmap.mmap((file := open('log.txt', 'r+')).fileno(), 0)", "maps"),
    ],
    ids=["remove", "open", "chmod", "database", "lock", "kept-lock", "mapping"],
)
def test_what_cannot_be_diverted_refuses_before_it_happens(
    run: Run, change: str, reason: str
) -> None:
    before = run.state()
    outcome = run.execute("import fcntl, io, mmap, posix, sqlite3; enter()", change)
    assert [refusal.startswith(f"the script {reason}") for refusal in outcome.refusals] == [True]
    assert run.state() == before


def test_caches_and_fresh_temporary_files_are_real(run: Run) -> None:
    (run.top / "tmp/earlier").write_text("kept")
    run.succeed(
        """
        import fcntl
        discard()
        for path in (tempfile.mkdtemp(prefix="fresh") + "/file", "../cache/inductor/kernel.so", "../hub/x.lock"):
            os.makedirs(os.path.dirname(path), exist_ok=True)
            fcntl.flock(open(path, "w"), fcntl.LOCK_EX)
        os.remove("../tmp/earlier")
        """,
        TORCHINDUCTOR_CACHE_DIR=str(run.top / "cache/inductor"),
        HF_HOME=str(run.top),
    )
    assert list(run.top.glob("tmp/fresh*/file"))
    assert (run.top / "cache/inductor/kernel.so").exists()
    assert (run.top / "tmp/earlier").exists()


def test_large_saves_are_dropped_in_steps_and_limited_in_the_setup(run: Run) -> None:
    writes = """
        sys.modules[type(sandbox).__module__.replace("lifecycle", "stay")].MAX_SHADOW_BYTES = 2**24
        with open("model.pt", "wb") as file:
            file.write(bytes(2**24 + 1))
            assert file.tell() == 2**24 + 1
    """
    run.succeed("discard()", writes, "assert os.path.getsize('model.pt') == 0")
    (refusal,) = run.execute("enter()", writes).refusals
    assert "writes more than 16 MiB" in refusal
