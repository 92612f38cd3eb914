"""A standby process does nothing that others could see, and goes on as if it had been started when it is released."""

import os
import sys
from pathlib import Path

import pytest

from distroml.runtime.script.inside.injected.line import FROM_MEMORY, IMPORTS, IN_PLACE
from distroml.runtime.script.worker.processes.on_restart import restart_arguments
from distroml.runtime.script.worker.processes.program import Program
from tests.runtime.script.worker.processes.scenes import LATE, until
from tests.standin import Host

pytestmark = pytest.mark.integration

EFFECTS = {
    "open('out', 'w')": "writes out",
    "open('../elsewhere', 'a')": "elsewhere",
    "os.makedirs('out/deep')": "reads out",
    "os.remove('saved')": "writes saved",
    "os.replace('saved', 'other')": "writes saved",
    "open('saved').read()": "reads saved",
    "os.path.exists('missing')": "reads missing",
    "pathlib.Path('../elsewhere').is_file()": "elsewhere",
    "glob.glob('*.pt')": "lists",
    "list(pathlib.Path().iterdir())": "lists",
    "tempfile.mkstemp(dir='.')": "writes tmp",
    "subprocess.run(['touch', 'out'])": "subprocess.Popen",
    "os.system('touch out')": "os.system",
    "os.fork() or os._exit(0)": "os.fork",
    "socket.socket().bind(('127.0.0.1', 0))": "socket.bind",
    "assert os.getenv('MASTER_ADDR') == 'somewhere'": "asks for MASTER_ADDR",
    "assert 'MASTER_PORT' in os.environ": "asks for MASTER_PORT",
    "assert dict(os.environ)['MASTER_PORT'] == '7'": "reads its environment",
    "os.environ['MASTER_PORT'] = '8'; assert os.environ['MASTER_PORT'] == '8'": "MASTER_PORT",
    "t = threading.Thread(target=open, args=('out', 'w')); t.start(); t.join()": "writes out",
}


@pytest.mark.parametrize("effect", EFFECTS)
def test_standby_pauses_before_its_first_side_effect(scene, capfd, effect):
    (scene.folder / "saved").write_text("1")
    program = scene.standing_by(
        f"""
        import argparse, glob, os, pathlib, socket, subprocess, tempfile, threading
        argparse.ArgumentParser().parse_args()
        pathlib.Path(__file__).resolve(), tempfile.gettempdir(), os.makedirs('.', exist_ok=True)
        print('before')
        {effect}
        print('after')
        """
    )
    assert EFFECTS[effect] in program.waits_before
    assert sorted(os.listdir(scene.folder)) == ["saved", "train.py"]
    assert capfd.readouterr().out == ""
    assert scene.run(program).exit_code() == 0
    assert capfd.readouterr().out == "before\nafter\n"


def test_a_watched_function_of_os_does_not_become_a_method(scene):
    program = scene.standing_by(
        """
        import os
        class Files:
            stat = os.stat
        open('made', 'w').close()
        assert Files().stat('made').st_size == 0
        """
    )
    assert scene.run(program).exit_code() == 0


@pytest.mark.slow
def test_standby_pauses_before_torch_save(scene):
    program = scene.standing_by("import torch; torch.save(torch.nn.Linear(1, 1), 'model.pt')")
    assert program.waits_before == "calls save"
    assert not (scene.folder / "model.pt").exists()
    assert scene.run(program).exit_code() == 0
    assert (scene.folder / "model.pt").exists()


USES_OF_ACCELERATORS = """
import os, sys, types
import torch
from gates import stops

plugin = types.ModuleType("plugin")
plugin._lazy_init = lambda: None
torch._register_device_module("hpu", plugin)
for use in (
    torch.accelerator.current_stream,
    torch.accelerator.synchronize,
    lambda: torch.accelerator.set_device_index(0),
    lambda: torch.accelerator.device_index(0).__enter__(),
    torch.accelerator.get_memory_info,
    torch.ones(1).pin_memory,
    torch.cuda.get_rng_state,
    torch.xpu.get_rng_state,
    torch.hpu._lazy_init,
):
    assert stops(use), use
assert torch.accelerator.device_count() == 1
assert not torch.standin.native.standin_first_user()
print(torch.ones(1, device="standin").item())
"""
STOPS = """
import sys

def stops(use):
    # Whether it comes to the gate, at which a process can wait only once.
    def on_call(frame, event, _):
        if frame.f_code.co_qualname == "Gate.wait":
            raise InterruptedError
    sys.settrace(on_call)
    try:
        use()
    except InterruptedError:
        return True
    finally:
        sys.settrace(None)
"""


@pytest.mark.slow
def test_standby_pauses_before_using_an_accelerator(scene, capfd):
    scene.variables = Host(scene.root / "host", 1).environ(scene.site)
    (scene.site / "gates.py").write_text(STOPS)
    program = scene.standing_by(USES_OF_ACCELERATORS)
    assert program.waits_before == "calls _lazy_init"
    assert scene.run(program).exit_code() == 0
    assert capfd.readouterr().out == "1.0\n"


@pytest.mark.parametrize(
    "reading",
    [
        "sys.argv[1:]",
        "' '.join(sys.argv)",
        "[] + sys.argv",
        "argparse.ArgumentParser().parse_known_args()",
    ],
)
def test_standby_gets_the_on_restart_arguments_when_released(scene, capfd, reading):
    program = scene.standing_by(f"import argparse, sys; print({reading})", late_words=True)
    for step in (90, 100):
        (scene.folder / f"checkpoint-{step}").mkdir()
    assert restart_arguments("--resume other-*", scene.folder) == []
    assert restart_arguments("/seen/checkpoint-*", scene.folder, seen_as=Path("/seen")) == [
        f"/seen/{restart_arguments('checkpoint-*', scene.folder)[0]}"
    ]
    scene.run(program, restart_arguments("--from=checkpoint-*", scene.folder))
    assert "--from=checkpoint-100" in capfd.readouterr().out


def test_standby_starts_cold_if_submitted_files_that_it_read_changed(scene, capfd):
    (scene.folder / "settings").write_text("old")
    source = "import os; print(open('settings').read(), os.environ['MASTER_PORT'])"
    program = scene.standing_by(source, code=["settings"])
    assert program.waits_before == "asks for MASTER_PORT"
    (scene.folder / "settings").write_text("newer")
    scene.run(program)
    told, printed = capfd.readouterr().out.splitlines()
    assert "cold start" in told
    assert printed == "newer 7"


@pytest.mark.parametrize("is_taken", [False, True])
def test_standby_starts_cold_if_a_folder_that_a_library_listed_changed(scene, capfd, is_taken):
    (queue := scene.root / "queue").mkdir()
    for shard in "ab":
        (queue / shard).touch()
    (scene.site / "shards.py").write_text(f"import os; first = min(os.listdir({str(queue)!r}))")
    program = scene.standing_by("import os, shards; print(shards.first, os.environ['MASTER_PORT'])")
    assert program.waits_before == "asks for MASTER_PORT"
    if is_taken:
        (queue / "a").unlink()
    scene.run(program)
    *told, printed = capfd.readouterr().out.splitlines()
    assert printed == ("b 7" if is_taken else "a 7")
    assert ["cold start" in line for line in told] == [True] * is_taken


def test_a_module_that_a_library_generates_is_no_change(scene, capfd):
    """torch 2.8 does this as FSDP is imported."""
    (scene.site / "generating.py").write_text(
        "import os, tempfile\n"
        "folder = tempfile.TemporaryDirectory(); path = folder.name + '/module.py'\n"
        "os.path.exists(path) or open(path, 'w').close()"
    )
    program = scene.standing_by("import generating, os; print(os.environ['MASTER_PORT'])")
    assert program.waits_before == "asks for MASTER_PORT"
    scene.run(program)
    assert capfd.readouterr().out == "7\n"


def test_standby_imports_ahead_only_until_the_script_sets_a_variable(scene, capfd):
    for place, name in ((scene.site, "early"), (scene.site, "tuned"), (scene.folder, "own")):
        (place / f"{name}.py").write_text("import os; print(__name__, os.getenv('KNOB'))")
    source = """
        import os
        os.environ['MASTER_ADDR']
        import early, own
        os.environ['KNOB'] = 'set'
        import tuned
        """
    program = scene.standing_by(source, after=source)
    first = capfd.readouterr().out
    assert program.file("output").read_text() == "early None\n"
    scene.run(program)
    assert capfd.readouterr().out == first == "early None\nown None\ntuned set\n"


EARLY = {
    "draws": "import random; value = random.random()",
    "asks for the store": "import os; value = os.environ['MASTER_PORT'], os.chosen",
}


@pytest.mark.parametrize("library", EARLY)
def test_a_module_that_would_differ_is_left_to_the_scripts_own_import(scene, capfd, library):
    (scene.site / "early.py").write_text(EARLY[library])
    (scene.site / "harmless.py").write_text("print('preloaded')")
    source = """
        import os, random
        print('begun')
        open('out', 'w')
        random.seed(1); os.chosen = 1
        import early, harmless
        print(early.value, random.random())
    """
    program = scene.standing_by(source, after=source)
    first = capfd.readouterr().out
    assert program.file("output").read_text() == "begun\npreloaded\n"
    assert scene.run(program).exit_code() == 0
    assert capfd.readouterr().out == first


def test_the_hooks_for_recovery_in_place_do_not_keep_torch_from_being_preloaded(scene, capfd):
    scene.variables[IN_PLACE] = "1"
    source = """
        import os, sys
        os.environ['MASTER_ADDR']
        print('torch' in sys.modules, 'distroml.runtime.script.inside.restore.replay.session' in sys.modules)
        import torch
    """
    scene.run(scene.standing_by(source, after=source))
    assert capfd.readouterr().out == "False False\nTrue True\n"


def test_a_newcomer_flushes_the_files_that_its_script_leaves_open(scene):
    scene.variables[IN_PLACE] = "1"
    source = """
        log = open('log', 'w')
        def note(text): log.write(text)
        note('the last line')
    """
    assert scene.run(scene.standing_by(source)).exit_code() == 0
    assert (scene.folder / "log").read_text() == "the last line"


def test_nothing_is_preloaded_before_the_script_has_chosen_its_gpus(scene, capfd):
    (scene.site / "library").mkdir()
    (scene.site / "library" / "__init__.py").touch()
    (scene.site / "library" / "gpus.py").write_text(
        "import os; print(os.getenv('CUDA_VISIBLE_DEVICES'))"
    )
    source = """
        import os, library
        open('out', 'w')
        os.environ['CUDA_VISIBLE_DEVICES'] = '3'
        import library.gpus
    """
    scene.run(scene.standing_by(source, after=source))
    assert capfd.readouterr().out == "3\n3\n"


def test_standby_imports_from_a_target_folder_but_reads_no_data_there(scene):
    target = scene.root / "target"
    files = {"a-1.dist-info/RECORD": "early/__init__.py,,", "early/saved": ""}
    files["early/__init__.py"] = "import os; os.listdir(__path__[0]); print('early')"
    for name, text in files.items():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).write_text(text)
    scene.variables["PYTHONPATH"] = str(target)
    source = "open('../target/early/saved'); import early"
    program = scene.standing_by(source, after=source)
    assert program.waits_before == f"reads {target}/early/saved"
    assert program.file("output").read_text() == "early\n"


@pytest.mark.parametrize(("library", "threshold"), [("", 123), ("gc.set_threshold(456)", 456)])
def test_imports_ahead_leave_the_garbage_collector_as_it_would_be(scene, capfd, library, threshold):
    (scene.site / "early.py").write_text(f"import gc; {library}")
    source = """
        import gc, os
        gc.set_threshold(123)
        os.environ['MASTER_ADDR']
        import early
        print(gc.get_threshold()[0])
        """
    scene.run(scene.standing_by(source, after=source))
    assert capfd.readouterr().out == f"{threshold}\n" * 2


def test_standby_follows_late_imports_of_the_running_script(scene):
    (scene.site / "late.py").write_text("print('imported')")
    running = scene.program(
        "import os, time\nwhile not os.path.exists('go'): time.sleep(0.02)\nimport late"
    )
    running.start(1, LATE)
    until(running.file("imports").exists, "the script runs")
    program = Program(running.launch, scene.root / "programs")
    scene.programs.append(program)
    program.stand_by(running.file(IMPORTS), ["train.py"])
    until(lambda: program.listen() or program.waits_before, "the standby process waits")
    (scene.folder / "go").touch()
    until(lambda: program.file("output").read_text() == "imported\n", "it has imported that too")


def test_output_of_a_standby_released_early_is_forwarded(scene, capfd):
    before = scene.run(scene.program(""))
    program = scene.program("import time\nwhile True: print('here'); time.sleep(0.05)")
    program.stand_by(before.file(IMPORTS), [])
    program.start(2, LATE)
    assert program.is_cold
    until(lambda: "here" in capfd.readouterr().out, "its output arrives")


def test_a_standby_that_is_released_before_its_hooks_are_in_place_gets_its_undo_log(scene):
    before = scene.run(scene.program(""))
    program = scene.program(
        "import sys; assert sys.modules['_distroml_inside.rank'].current.has_undo_log"
    )
    program.stand_by(before.file(IMPORTS), [])
    program.start(2, {**LATE, FROM_MEMORY: "2"})
    until(lambda: program.exit_code() is not None, "the script ends")
    assert program.exit_code() == 0


@pytest.mark.parametrize(
    ("command", "can"),
    [
        ((sys.executable, "-m", "train"), True),
        ((sys.executable, "-I", "train.py"), False),
        (("sh", "-c", f"exec {sys.executable} train.py"), False),
    ],
)
def test_only_what_is_python_from_the_start_can_be_held_back(scene, command, can):
    assert scene.run(scene.program("", command)).can_be_fenced is can


def test_the_interpreters_own_sitecustomize_runs_too(scene, capfd):
    (scene.site / "sitecustomize.py").write_text("WORD = 'theirs'")
    scene.run(scene.program("import sitecustomize; print(sitecustomize.WORD)"))
    assert capfd.readouterr().out == "theirs\n"
