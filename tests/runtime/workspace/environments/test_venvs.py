"""Environments, made by the real pip and uv."""

from __future__ import annotations

import shutil
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path

import pytest

import distroml
from distroml.errors import InvalidSpec, Unavailable
from distroml.model import levels
from distroml.runtime.workspace.environments import building, installing
from distroml.runtime.workspace.stack import Stack
from distroml.spec import JobSpec
from tests.runtime.workspace.environments.nodes import (
    OFFLINE,
    TORCH,
    UV,
    Node,
    installed,
    needs_uv,
    output_of,
    pylock,
    version_in,
    with_each_installer,
)
from tests.runtime.workspace.environments.wheels import build_wheel


def test_a_job_without_an_environment_has_the_nodes_python(node: Node) -> None:
    assert node.stack() == Stack()


@pytest.mark.integration("uv")
@with_each_installer
def test_packages_lie_over_the_nodes_whose_torch_stays(
    node: Node, capfd: pytest.CaptureFixture[str]
) -> None:
    for release in ("1.0", "2.0"):
        build_wheel(node.wheels, "alpha", release, "torch>=2", "numpy")
    for name in ("torch", "numpy", "zstandard"):
        build_wheel(node.wheels, name, "99.0")
    (node.code / "more").mkdir()
    (node.code / "more/base.txt").write_text("-c pins.txt\r\nalpha  # ä\r\n", encoding="utf-16")
    (node.code / "more/pins.txt").write_text("alpha<2\n", encoding="utf-8-sig")

    python = node.python(f"{OFFLINE}-r more/base.txt\nzstandard==99.0\ntorch=={TORCH}\n")

    assert installed(python) == {"alpha-1.0", "zstandard-99.0"}
    assert version_in(python, "zstandard") == "99.0" != version("zstandard")
    assert "alpha" in capfd.readouterr().out
    ours = output_of(python, "-c", "import distroml.spec; print(distroml.__file__)")
    assert Path(ours).samefile(distroml.__file__)
    command_of_the_node = Path(python).with_name("py.test")
    assert "pytest" in output_of(command_of_the_node, "--version")
    assert python in command_of_the_node.read_text()


@pytest.mark.integration
def test_venv_is_reused_until_one_of_its_input_files_changes(
    node: Node, capfd: pytest.CaptureFixture[str]
) -> None:
    build_wheel(node.wheels, "alpha")
    (node.code / "requirements.txt").write_text(f"{OFFLINE}-r base.txt")
    (node.code / "base.txt").write_text("alpha")
    with ThreadPoolExecutor() as pool:
        (first,) = set(pool.map(node.python, [None] * 3))
    (node.code / "train.py").write_text("print('changed')")
    assert node.python(None) == first
    assert capfd.readouterr().out.count("installing requirements.txt on node a\n") == 1

    build_wheel(node.wheels, "alpha", "2.0")
    assert version_in(node.python(None), "alpha") == "2.0"
    (node.code / "base.txt").write_text("alpha<2")
    assert version_in(node.python(None), "alpha") == "1.0"


@pytest.mark.integration
def test_a_package_in_the_code_is_built_from_a_copy(node: Node) -> None:
    wheel = build_wheel(node.code / "lib", "alpha")
    system = 'requires = []\nbuild-backend = "backend"\nbackend-path = ["."]'
    (node.code / "lib/pyproject.toml").write_text(f"[build-system]\n{system}")
    (node.code / "lib/backend.py").write_text(
        "import shutil\n"
        "def build_wheel(folder, *_, **__):\n"
        "    open('litter', 'w')\n"
        f"    shutil.copy({wheel.name!r}, folder)\n"
        f"    return {wheel.name!r}\n"
    )
    python = node.python("./lib ; python_version > '3'")
    assert not (node.code / "lib/litter").exists()
    shutil.rmtree(node.code)
    assert version_in(python, "alpha") == "1.0"


@pytest.mark.integration
def test_a_projects_dependencies_come_from_where_pip_is_told_to_look(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PIP_FIND_LINKS", str(build_wheel(node.wheels, "alpha").parent))
    project = '[project]\nname = "mine"\ndependencies = ["alpha", "torch"]'
    assert installed(node.python(project, "pyproject.toml")) == {"alpha-1.0"}


@pytest.mark.slow
@with_each_installer
def test_a_lock_file_is_installed_with_its_hashes(node: Node) -> None:
    lock = pylock(build_wheel(node.wheels, "alpha"), build_wheel(node.wheels, "torch", TORCH))
    assert installed(node.python(lock, "pylock.toml")) == {"alpha-1.0"}
    build_wheel(node.wheels, "alpha", python=">=3.1")
    with pytest.raises(InvalidSpec, match="a hash that a package does not match"):
        node.python(lock, "pylock.toml")
    other = pylock(build_wheel(node.wheels, "torch"))
    assert installed(node.python(other, "pylock.toml")) == {"torch-1.0"}


@pytest.mark.integration
@needs_uv
def test_uvs_own_lock_file_needs_uv(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    build_wheel(node.wheels, "alpha", "1.0", "torch")
    build_wheel(node.wheels, "torch", TORCH)
    project = '[project]\nname = "mine"\nversion = "1"\ndependencies = ["alpha"]'
    (node.code / "pyproject.toml").write_text(project)
    where = ("--directory", node.code, "--python", sys.executable)
    output_of(str(UV), "lock", *where, "--no-index", "--find-links", "wheels")
    build_wheel(node.wheels, "alpha", "2.0")
    with monkeypatch.context() as patch:
        patch.setattr(installing, "find_uv", lambda: None)
        with pytest.raises(InvalidSpec, match="needs uv, which is missing on the node"):
            node.python(None, "uv.lock")
    assert installed(node.python(None, "uv.lock")) == {"alpha-1.0"}


@pytest.mark.slow
@with_each_installer
@pytest.mark.parametrize(
    ("wanted", "told"),
    [
        ("alhpa", "needs alhpa, and there is no such package"),
        ("alpha>=7", "needs alpha>=7, and there is no such package or version"),
        ("alpha==1.0\nbeta", "has requirements in conflict.*beta"),
        ("future", r"needs another Python version \(for future"),
        ("alpha = 1", "cannot be installed: .*(Invalid|parse) requirement"),
    ],
)
def test_a_failure_is_named_and_leaves_nothing(node: Node, wanted: str, told: str) -> None:
    for wheel in ("alpha 1.0", "alpha 2.0", "beta 1.0 alpha>=2"):
        build_wheel(node.wheels, *wheel.split())
    build_wheel(node.wheels, "future", python=">=3.99")
    with pytest.raises(InvalidSpec, match=f"requirements.txt on node 'a' {told}"):
        node.python(OFFLINE + wanted)
    assert not node.environments()


@pytest.mark.slow
@with_each_installer
def test_an_index_that_is_down_is_not_taken_for_a_missing_package(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PIP_NO_INDEX")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(Unavailable, match="index that cannot be reached"):
            node.python(f"--index-url http://127.0.0.1:{closed.getsockname()[1]}/\nalpha")


@pytest.mark.integration
def test_an_installer_that_hangs_is_ended(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PIP_NO_INDEX")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        wanted = f"--index-url http://127.0.0.1:{silent.getsockname()[1]}/\nalpha"
        with pytest.raises(ZeroDivisionError):
            node.python(wanted, check=lambda: 1 / 0)
        monkeypatch.setattr(building, "INSTALL_TIMEOUT_S", 0.5)
        with pytest.raises(InvalidSpec, match=r"not installed within 0\.5 s"):
            node.python(wanted)
    assert not node.environments()


@pytest.mark.parametrize(
    ("file", "text", "told"),
    [
        ("absent.txt", None, "is not a file in the job's code"),
        ("../outside.txt", "", "is not a file in the job's code"),
        ("r.txt", "-r base.txt", "needs base.txt, which is not a file"),
        ("r.txt", "--requirement=./r.txt", "include each other"),
        ("r.txt", "@EXPLICIT", "conda env export"),
        ("poetry.lock", "", "not supported.*poetry export"),
        ("conda-lock.yml", "", "not supported"),
        ("E.YML", "", "no list of dependencies"),
        ("e.yml", "dependencies: [a", "cannot be read: .*line 1"),
        ("e.yml", "chanels: [a]\ndependencies: [a]", "perhaps channels was meant"),
        ("e.yml", "channels: a\ndependencies: [a]", "no list under 'channels'"),
        ("e.yml", "dependencies:\n- python: 3.12", "the entry {'python'"),
        ("e.yml", "dependencies:\n- pip\n  - tqdm", "the entry 'pip - tqdm'"),
        ("e.yml", "dependencies:\n- pip:\n- -e .", "the entry '-e .'"),
        ("e.yml", "dependencies:\n- pip: [-r more.txt]", "needs more.txt, which is not a file"),
        ("pyproject.toml", "[project", "cannot be read"),
        ("pyproject.toml", "[tool.poetry]", "no list of dependencies"),
        (
            "pyproject.toml",
            "[project]\ndependencies = []\nrequires-python = '<3'",
            "another Python",
        ),
        ("pylock.toml", "requires-python = '>=3.99'", r"another Python version \(>=3.99\)"),
        ("pylock.toml", "packages = 1", "not a valid lock file"),
        ("uv.lock", "version = 1", "needs pyproject.toml"),
    ],
)
def test_a_file_that_cannot_be_used_is_refused_by_name(
    node: Node, file: str, text: str | None, told: str
) -> None:
    with pytest.raises(InvalidSpec, match=f"environment: {file} on node 'a' .*{told}"):
        node.python(text, file)


def test_what_older_nodes_would_ignore_waits_for_the_end_of_an_upgrade() -> None:
    assert levels.beyond(16, JobSpec(environment="r.txt", script="a.py")) is None
    assert levels.beyond(16, JobSpec(environment="r.txt")) == "environment"
    assert levels.beyond(16, JobSpec(python="3.12", script="a.py")) == "python"
    assert levels.beyond(17, JobSpec(environment="r.txt", python="3.12")) is None
