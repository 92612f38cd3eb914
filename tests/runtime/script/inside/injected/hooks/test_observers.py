"""A script sees the same with the hooks as without them, and an observer's failure stays away from it."""

import pytest

PLAIN = {
    "tracebacks": """
        import os, shutil, subprocess, sys, traceback
        calls = [
            lambda: open("no/file", "w"), lambda: open("a", "rw"), lambda: open(None), lambda: open(), lambda: open("\\0"),
            lambda: os.remove("missing"), lambda: os.rename("missing", b"other"), lambda: os.mkdir(1.5),
            lambda: shutil.rmtree("missing"), lambda: subprocess.run(["no-such-program"]), lambda: os.write(99, b""),
            lambda: sys.exit(3), lambda: os.putenv("a=b", ""),
        ]
        for call in calls:
            try:
                call()
            except BaseException:
                traceback.print_exc()
    """,
    "functions": """
        import copy, inspect, io, os, pickle, shutil, sys
        for function in (open, os.remove, os.putenv, os.write, sys.exit, shutil.rmtree):
            print(pickle.loads(pickle.dumps(function)) is copy.deepcopy(function) is function, function.__name__)
            print(inspect.signature(function), function.__doc__[:20])
        class Store:
            opener, remove = open, os.remove
        Store().opener("a.txt", "w").close()
        Store().remove("a.txt")
        print(open, open is io.open, os.open in os.supports_dir_fd, shutil.rmtree.avoids_symlink_attacks)
    """,
    "paths with effects": """
        import os
        class Download:
            def __fspath__(self):
                print("downloads")
                return "a.txt"
        print(open(Download(), "w").name)
        os.replace(Download(), Download())
    """,
    "an opener": """
        import os
        os.mkdir("inner")
        folder = os.open("inner", os.O_RDONLY)
        with open("a", "w", opener=lambda path, flags: os.open(path, flags, dir_fd=folder)) as file:
            print(file.name, os.listdir("inner"))
    """,
    "a removed folder": """
        import os
        top = os.getcwd()
        os.mkdir("gone"); os.chdir("gone"); os.rmdir("../gone")
        open(f"{top}/a.txt", "w").close()
        open("b.txt", "w")
    """,
    "a finalizer at shutdown": """
        import os
        class Writer:
            def __del__(self, open=open, replace=os.replace):
                with open("draft", "w") as file:
                    file.write("results")
                replace("draft", "results.txt")
        os.writer = Writer()
    """,
}
WITH_TORCH = """
    import gzip, io, tarfile, tempfile, torch

    class Sink:
        def __init__(self):
            self.size = 0
        def write(self, data):
            self.size += len(data)
        def flush(self):
            pass

    torch.save(torch.arange(4.0), "weights.pt")
    with tarfile.open("model.tar", "w") as archive:
        archive.add("weights.pt")
    with tarfile.open("model.tar") as archive:
        print(torch.load(archive.extractfile("weights.pt")))
    with gzip.GzipFile(fileobj=Sink(), mode="wb") as file:
        torch.save(torch.ones(1), file)
    with tempfile.SpooledTemporaryFile(10**6) as file:
        torch.save(torch.ones(1), file)
        print(type(file._file))

    @torch.compile(backend="eager")
    def saving(values):
        values = values + 1
        with open("a.txt", "w") as file:
            file.write("compiled")
        torch.save(values, "values.pt")
        return values * 2

    print(saving(torch.ones(1)))
    compiled = torch._dynamo.convert_frame.output_codes.seen
    print([code().co_filename for code in compiled if code() and "injected" in code().co_filename])
"""
OBSERVED = """
    import os, signal, sys, time
    from _distroml_inside.hooks.table import SAVES, WATCH
    from _distroml_inside.workdir import events
"""


def seen(done):
    return done.returncode, done.stdout, done.stderr, done.files


@pytest.mark.parametrize("name", PLAIN)
def test_a_script_sees_what_it_sees_without_hooks(python, name):
    assert seen(python(PLAIN[name])) == seen(python(PLAIN[name], hooked=False))


@pytest.mark.parametrize("name", ["signal", "json"])
def test_a_script_gets_its_own_module_of_a_name_that_the_hooks_have_imported(
    python, tmp_path, name
):
    (tmp_path / f"{name}.py").write_text("RATE = 44100")
    source = f"import {name}; print({name}.RATE)"
    assert seen(python(source)) == seen(python(source, hooked=False))


@pytest.mark.integration
def test_torch_saves_to_and_loads_from_any_file_object(python):
    hooked, plain = python(WITH_TORCH), python(WITH_TORCH, hooked=False)
    assert (hooked.returncode, hooked.stdout, hooked.files) == (0, plain.stdout, plain.files)
    assert hooked.stderr.count("Warning") <= plain.stderr.count("Warning")


def test_a_failing_observer_is_turned_off_with_one_line(python):
    done = python(
        OBSERVED
        + """
    WATCH.observe(time, "sleep", lambda call: 1 / 0)
    events.subscribe(SAVES, [events.WRITE], after=lambda event: event.missing)
    for name in "ab":
        time.sleep(0)
        open(f"{name}.txt", "w").close()
    """
    )
    assert (done.returncode, sorted(done.files)) == (0, ["a.txt", "b.txt"])
    first, second = done.stderr.splitlines()
    assert "'watch' have failed and are now off (ZeroDivisionError" in first
    assert "'saves' have failed and are now off (AttributeError" in second


def test_the_error_of_a_signal_handler_reaches_the_script_through_an_observer(python):
    done = python(
        OBSERVED
        + """
    def expire(number, frame):
        raise TimeoutError
    signal.signal(signal.SIGUSR1, expire)
    events.subscribe(SAVES, [events.WRITE], lambda event: signal.raise_signal(signal.SIGUSR1))
    try:
        open("a.txt", "w")
    except TimeoutError:
        print("expired")
    """
    )
    assert (done.stdout, done.stderr) == ("expired\n", "")


def test_a_hook_that_does_not_fit_its_library_leaves_the_import_alone(python):
    done = python(
        """
        import sys
        sys.meta_path[0].after("colorsys", lambda module: module.missing)
        import colorsys
        print(colorsys.ONE_THIRD > 0)
        """
    )
    assert done.stdout == "True\n"
    assert "a hook on colorsys could not be installed" in done.stderr
