"""Hooks on imports work in whatever order, and from whatever thread, a script imports."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.warm.client import ROOT

PACKAGE = """
import importlib, threading
other = threading.Thread(target=importlib.import_module, args=["package.part"], daemon=True)
other.start()
other.join(0.3)  # Python may hold it back until the package has run
import colorsys  # it needs the global import lock
"""
SCRIPT = """
import sys
from distroml.runtime.script.inside.injected.hooks.imports import Imports
sys.path.append(sys.argv[1])
for imports in (Imports(""), Imports("")):
    sys.meta_path.insert(0, imports)
    imports.after("package.part", lambda module: print(module.VALUE))
import package
package.other.join()
"""


def test_a_thread_imports_a_hooked_module_while_another_imports_its_package(tmp_path: Path) -> None:
    (tmp_path / "package").mkdir()
    (tmp_path / "package/__init__.py").write_text(PACKAGE)
    (tmp_path / "package/part.py").write_text("VALUE = 7")
    command = [sys.executable, "-c", SCRIPT, tmp_path]
    assert subprocess.check_output(command, cwd=ROOT, timeout=30).split() == [b"7", b"7"]


HOOKED_WHILE_IT_RUNS = """
from distroml.runtime.script.inside.injected.hooks.imports import Imports
for number in (1, 2):
    Imports("").after(__name__, lambda module, number=number: print(number * module.VALUE))
VALUE = {value}
"""
IMPORTER = """
import sys
sys.path.append(sys.argv[1])
try:
    import library
    print(type(library.__spec__).__name__)
except ZeroDivisionError:
    print("failed")
"""


@pytest.mark.parametrize(("value", "printed"), [("7", "7 14 ModuleSpec"), ("1 / 0", "failed")])
def test_a_hook_waits_for_a_module_that_is_still_running(
    tmp_path: Path, value: str, printed: str
) -> None:
    """The hook on Accelerate is added when torch is imported, which may happen in Accelerate's first lines."""
    (tmp_path / "library.py").write_text(HOOKED_WHILE_IT_RUNS.format(value=value))
    command = [sys.executable, "-c", IMPORTER, tmp_path]
    output = subprocess.check_output(command, cwd=ROOT, timeout=30, text=True)
    assert output.split() == printed.split()


def test_a_hook_runs_for_a_module_that_was_imported_before_the_finder_was_installed() -> None:
    script = """if True:
        from distroml.runtime.script.inside.injected.hooks.imports import Imports
        (imports := Imports("")).after("colorsys", lambda module: print(module.__name__))
        import colorsys
        imports.install()
    """
    command = [sys.executable, "-c", script]
    assert subprocess.check_output(command, cwd=ROOT, timeout=30) == b"colorsys\n"
