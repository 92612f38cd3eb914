"""The kernel keeps a standby process from any effect, and one that has taken over is like a fresh one."""

import os
from datetime import timedelta

import pytest
from msgspec.structs import replace

from distroml.runtime.script.inside.injected.line import IMPORTS
from distroml.runtime.script.worker.processes.program import Recording, Sharing
from distroml.runtime.script.worker.processes.standby.slot import StandbySlot
from tests.runtime.script.worker.processes.scenes import python_without_ptrace, until

pytestmark = pytest.mark.integration


def ready_in_slot(scene, launch, before):
    """Return the standby process that a worker ends up with, after the script's start ``before``."""
    slot = StandbySlot(scene.root / "programs", wanted=True)

    def is_ready():
        slot.maintain_unplaced(launch, before.file(IMPORTS), ["train.py"])
        return slot.fact and slot.fact.ready

    until(is_ready, "a standby process waits")
    program, why_cold = slot.take(launch)
    scene.programs.append(program)
    assert not why_cold
    return program


@pytest.mark.parametrize(
    "change",
    [
        "open(LOG, 'w').close()",
        "os.system(f': > {LOG}')",
        "ctypes.PyDLL(None).truncate(LOG.encode(), 0)",
    ],
    ids=["python", "shell", "c"],
)
@pytest.mark.parametrize("is_preloaded", [False, True], ids=["imported", "preloaded"])
def test_an_installed_package_changes_a_file_only_after_the_release(scene, change, is_preloaded):
    log = scene.root / "rank.log"
    package = f"import ctypes, os; LOG = {str(log)!r}\n{change}\nopen(LOG, 'a').write(os.environ['MASTER_PORT'])"
    (scene.site / "team.py").write_text(package)
    (scene.site / "harmless.py").write_text("print('imported')")
    source = "open('out', 'w')\n" * is_preloaded + "import harmless, team"
    log.touch()
    before = scene.run(scene.program(source))
    log.write_text("live")
    program = ready_in_slot(scene, before.launch, before)
    assert (log.read_text(), program.file("output").read_text()) == ("live", "imported\n")
    assert (scene.run(program).exit_code(), log.read_text()) == (0, "7")


@pytest.mark.slow
def test_a_standby_takes_nothing_from_the_scripts_own_store(scene, capfd):
    from torch.distributed import TCPStore

    store = TCPStore("127.0.0.1", 0, is_master=True, timeout=timedelta(seconds=60))
    source = f"""
        import torch.distributed as dist
        print("shard", dist.TCPStore("127.0.0.1", {store.port}).add("shards", 1))
    """
    before = scene.run(scene.program(source))
    program = ready_in_slot(scene, before.launch, before)
    assert store.add("shards", 0) == 1
    scene.run(program)
    output = capfd.readouterr().out
    assert f"stopped before the script contacts 127.0.0.1:{store.port}" in output.replace(
        "::ffff:", ""
    )
    assert output.endswith("shard 2\n")


def test_a_standby_does_not_take_its_empty_input_for_that_of_its_rank(scene, capfd):
    before = scene.run(scene.program(""))
    reading, writing = os.pipe()
    os.write(writing, b"typed\n")
    launch = replace(scene.program("input()").launch, streams=(reading, writing, writing))
    ready_in_slot(scene, launch, before)
    assert "before the script reads its standard input" in capfd.readouterr().out
    assert os.read(reading, 100) == b"typed\n"
    os.close(reading)
    os.close(writing)


def test_a_standby_starts_cold_if_a_file_that_native_code_read_has_changed(scene, capfd):
    (scene.folder / "best").write_text("1")
    program = scene.standing_by("""
        import ctypes, os
        c, found = ctypes.CDLL(None), ctypes.create_string_buffer(2)
        c.read(c.open(b"best", 0), found, 2)
        print(found.value, os.environ["MASTER_PORT"])
    """)
    (scene.folder / "best").write_text("22")
    scene.run(program)
    told, printed = capfd.readouterr().out.splitlines()
    assert ("best has changed" in told, printed) == (True, "b'22' 7")


@pytest.mark.parametrize(("changed", "is_cold"), [("out/step-2", True), ("log.txt", False)])
def test_a_native_listing_counts_as_a_read_but_that_of_an_import_does_not(
    scene, capfd, changed, is_cold
):
    (scene.folder / "out").mkdir()
    (scene.folder / "model.py").touch()
    os.utime(scene.folder / "out", (0, 0))
    program = scene.standing_by(
        "import model, os, posix; posix.listdir('out'); os.environ['MASTER_PORT']"
    )
    (scene.folder / changed).touch()
    scene.run(program)
    assert ("cold start" in capfd.readouterr().out) == is_cold


FACTS = """
    import fcntl, os, re, signal, socket, sqlite3, sys, threading, time
    from os import fork, stat
    {}
    time.sleep(0)
    status = open("/proc/self/status").read()
    print(re.findall(r"(?:TracerPid|Sig(?:Blk|Ign|Cgt)|NoNewPrivs|Seccomp):.*", status))
    print(signal.getitimer(signal.ITIMER_VIRTUAL), sys.getprofile(), len(sys.meta_path))
    print(repr(open(f"/proc/self/task/{{os.getpid()}}/children").read()), len(os.listdir("/proc/self/fd")))
    functions = fork, stat, os.kill, os.listdir, os.chmod, fcntl.flock, sqlite3.connect, socket.socket.connect
    print([type(function).__name__ for function in functions], type(os.environ).__getitem__.__code__.co_name)
    table = sys.modules["_distroml_inside.hooks.table"]
    print([sorted(filter(feature.installed.get, feature.installed)) for feature in (table.STANDBY, table.REHEARSAL)])
"""
WAITS = {
    "standby": "threading.Thread(target=int).start(); open('out', 'w').close()",
    "thread": "(thread := threading.Thread(target=lambda: open('out', 'w').close())).start(); thread.join()",
    "rehearsal": "(gate := sys.modules['_distroml_inside.rank'].current.rehearsal) and gate.await_release()",
}


def waiting(scene, source, kind):
    if kind != "rehearsal":
        return scene.standing_by(source)
    program = scene.program(source)
    program.rehearse(Recording(b"", {}), Sharing(), skips_steps=False)
    until(lambda: program.listen() or program.is_warm, "it is warm")
    return program


@pytest.mark.parametrize("kind", WAITS)
def test_nothing_of_the_standby_remains_after_its_release(scene, capfd, kind):
    source = FACTS.format(WAITS[kind])
    scene.run(scene.program(source))
    fresh = capfd.readouterr().out
    assert scene.run(waiting(scene, source, kind)).exit_code() == 0
    assert capfd.readouterr().out.splitlines() == fresh.splitlines()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["standby", "rehearsal"])
def test_the_table_has_the_hooks_of_a_standby_and_torch_keeps_none(scene, capfd, kind):
    source = f"""
        import fnmatch, numpy, sqlite3, ssl, sys, threading, torch, torch.utils.file_baton
        feature = sys.modules["_distroml_inside.hooks.table"].{kind.upper()}
        hooks = list(feature.installed)
        {WAITS[kind]}
        print([name for role, name in hooks if not any(fnmatch.fnmatch(name, row) for row in feature.targets[role])])
        functions = torch.cuda._lazy_init, torch.cuda.memory._lazy_init, torch.accelerator.synchronize
        print(len(hooks) > 20, [hasattr(each, "__wrapped__") for each in (*functions, torch.distributed.is_initialized)])
    """
    assert scene.run(waiting(scene, source, kind)).exit_code() == 0
    assert capfd.readouterr().out == "[]\nTrue [False, False, False, False]\n"


@pytest.mark.slow
def test_the_compiler_that_a_standby_has_imported_still_knows_the_functions_of_torch(scene):
    program = scene.standing_by("""
        import torch, torch._dynamo
        open('out', 'w')
        add = lambda x: x + torch.distributed.is_initialized()
        torch.compile(add, backend='eager', fullgraph=True)(torch.ones(1))
    """)
    assert scene.run(program).exit_code() == 0


@pytest.mark.integration("script")
@pytest.mark.parametrize("words", [["train.py"], ["-m", "train"]], ids=["script", "module"])
def test_without_a_guard_a_standby_imports_only_what_is_known_to_be_harmless(scene, capfd, words):
    for place, name in ((scene.site, "team"), (scene.site, "networkx"), (scene.folder, "sympy")):
        (place / f"{name}.py").write_text("print(__name__)")
    (scene.site / "einops.py").write_text("import plugin")
    (scene.site / "plugin.py").write_text("print(__name__)")
    source = "print('begun'); import team, sympy, einops, networkx"
    command = [python_without_ptrace(scene.root), *words]
    before = scene.run(scene.program(source, command))
    program = scene.program(source, command)
    program.stand_by(before.file(IMPORTS), ["train.py"])
    until(lambda: program.listen() or program.waits_before, "it waits")
    assert "does not allow ptrace" in program.why_unguarded
    assert program.file("output").read_text() == "networkx\n"
    capfd.readouterr()
    assert scene.run(program).exit_code() == 0
    assert capfd.readouterr().out == "networkx\nbegun\nteam\nsympy\nplugin\n"


@pytest.mark.slow
def test_without_a_guard_a_standby_still_imports_torch(scene, capfd):
    source = "import sys; print('torch._dynamo' in sys.modules); import torch._dynamo"
    command = [python_without_ptrace(scene.root), "train.py"]
    scene.run(scene.standing_by(source, after=source, command=command))
    assert capfd.readouterr().out == "False\nTrue\n"


@pytest.mark.frameworks
@pytest.mark.timeout(400)
@pytest.mark.slow
def test_a_standby_gets_through_the_imports_of_the_frameworks(scene):
    imports = "import accelerate, lightning, torch._dynamo, transformers.trainer"
    program = scene.standing_by(f"{imports}\nopen('out', 'w')")
    assert program.waits_before == "writes out"
