"""DistroML in an interpreter that does not have it."""

from __future__ import annotations

import os
import venv
import zipfile
from importlib.metadata import version
from pathlib import Path

import pytest
from msgspec.structs import replace

import distroml
from distroml.errors import InvalidSpec
from distroml.runtime.workspace.environments.building import Builder
from distroml.runtime.workspace.environments.failures import UnmetRequirement
from distroml.runtime.workspace.environments.interpreters import named_by, probe
from distroml.runtime.workspace.environments.support import requirements
from distroml.runtime.workspace.environments.support.providing import provide
from distroml.runtime.workspace.environments.support.sitecustomize import BYTECODE_VARIABLE
from distroml.runtime.workspace.stack import Stack
from tests.runtime.workspace.environments.nodes import Node, printed, program, with_each_installer
from tests.runtime.workspace.environments.plans import plan_of
from tests.runtime.workspace.environments.wheels import build_wheel


@pytest.fixture
def python(tmp_path: Path) -> Path:
    venv.create(tmp_path / "theirs", symlinks=True)
    return tmp_path / "theirs/bin/python"


@pytest.mark.integration
def test_an_interpreter_that_a_command_names_gets_distroml_and_keeps_its_packages(
    node: Node, python: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (site,) = python.parents[1].glob("lib/*/site-packages")
    for name in ("zstandard", "distroml"):
        with zipfile.ZipFile(build_wheel(node.wheels, name, "0.1")) as wheel:
            wheel.extractall(site)
    node.write({"late/yaml.py": "VERSION = 'vendored'", "sitecustomize.py": "print('customized')"})
    before = set(site.iterdir())

    stack = node.stack(script=f"nice {python} train.py")

    assert set(site.iterdir()) == before
    assert "the job keeps its zstandard 0.1" in capfd.readouterr().out
    code = f"""if True:
        import sys; sys.path.append({str(node.code / "late")!r})
        import distroml, zstandard, yaml, importlib.metadata as installed
        print(distroml.__file__, zstandard.VERSION, yaml.VERSION, installed.version("msgspec"))
        print(sorted(one.name for one in installed.distributions()))
    """
    assert printed(stack, code, python, PYTHONPATH=str(node.code)).splitlines() == [
        "customized",
        f"{distroml.__file__} 0.1 vendored {version('msgspec')}",
        "['distroml', 'zstandard']",
    ]


@pytest.mark.slow
@with_each_installer
@pytest.mark.parametrize("prefix", [(), ("env",)], ids=["host", "container"])
def test_what_the_node_cannot_lend_is_installed_beside_the_interpreter(
    node: Node, python: Path, prefix: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requirements, "OF_WORKERS", ("alpha",))
    monkeypatch.setenv("PIP_FIND_LINKS", str(build_wheel(node.wheels, "alpha").parent))
    support = provide(probe(str(python), os.environ, prefix), Builder(plan_of(node.folder), int))
    file = printed(Stack(python_path=support), "import alpha; print(alpha.__file__)", python)
    assert Path(file).is_relative_to(node.folder / "environments")
    assert not probe(str(python), os.environ).packages


@pytest.mark.integration
def test_without_an_index_a_script_goes_on_after_one_try_and_an_adapter_fails(
    node: Node, python: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(requirements, "OF_WORKERS", ("alpha",))
    for told in ("Or add alpha to the job's packages", "not installed at this job's first try"):
        assert printed(node.stack(python=str(python)), "print('runs')") == "runs"
        assert told in capfd.readouterr().out
    with pytest.raises(InvalidSpec, match="Or add alpha to the job's packages"):
        node.stack(python=str(python), script=None)


@pytest.mark.integration
def test_a_container_caches_the_bytecode_of_lent_packages_in_its_own_folder(
    node: Node, python: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.write({"lent/alpha/__init__.py": "", "lent/alpha/part.py": ""})
    monkeypatch.setattr(requirements, "OF_WORKERS", ("alpha",))
    monkeypatch.setattr(requirements, "borrow", lambda *_: {"alpha": str(node.code / "lent")})
    support = provide(probe(str(python), os.environ), Builder(plan_of(node.folder), int))
    variables = {BYTECODE_VARIABLE: str(tmp_path / "cache"), "PYTHONDONTWRITEBYTECODE": None}
    code = """if True:
        import sys
        sys.addaudithook(lambda event, _: event == "compile" and print("compiled"))
        import alpha.part
    """
    stack = Stack(python_path=support, variables=variables)
    assert [printed(stack, code, python).count("compiled") for _ in range(2)] == [2, 0]
    assert not list(node.code.rglob("*.pyc"))


def test_python_3_10_is_for_plain_scripts_only(node: Node, python: Path) -> None:
    old = replace(probe(str(python), os.environ), version=(3, 10, 4))
    assert provide(old, Builder(plan_of(node.folder), int)) == ""
    with pytest.raises(UnmetRequirement, match=r"Choose 3\.11 or later for adapters"):
        provide(old, Builder(plan_of(node.folder, script=None), int))


def test_another_python_borrows_only_what_is_not_compiled(python: Path) -> None:
    same = probe(str(python), os.environ)
    other = replace(same, abi=".cpython-399-x86_64-linux-gnu.so")
    assert {"yarl", "multidict", "idna"} <= requirements.borrow("yarl", same).keys()
    assert not requirements.borrow("msgspec", other)
    assert "packaging" in requirements.borrow("packaging", other)


def test_a_container_borrows_only_what_its_c_library_can_load(python: Path) -> None:
    inside = probe(str(python), os.environ, ("env",))
    assert requirements.borrow("msgspec", inside)["msgspec"].startswith(requirements.LENT_AT)
    for glibc in ("", "2.4"):
        assert not requirements.borrow("msgspec", replace(inside, glibc=glibc))


def test_a_command_names_an_interpreter_by_a_word_or_by_its_programs_first_line(
    python: Path,
) -> None:
    path = str(python.parent)
    program(python.with_name("tool"), "").write_text(f"#!{python}\n")
    assert named_by(["tool", "fit"], path) == named_by([str(python), "a.py"], "") == str(python)
    assert named_by(["python", "a.py", str(python)], path) is None
    assert named_by(["bash", "run.sh"], path) is None
