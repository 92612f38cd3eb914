"""What a fresh machine relies on: pins, targets, and the one command of the build machine."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from importlib import metadata
from pathlib import Path

import pytest

from tests.compat.versions import unpack

ROOT = Path(__file__).parent.parent
PINNED = dict(
    line.partition(";")[0].split("==")
    for line in (ROOT / "constraints.txt").read_text().splitlines()
    if line and not line.startswith("#")
)


def _name(requirement: str) -> str:
    return re.split(r"[\s<>=!\[;]", requirement)[0].lower().replace("_", "-")


def test_every_dependency_is_pinned_to_a_public_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    pinned = {_name(name) for name in PINNED}
    assert {_name(one) for group in groups for one in group} <= pinned
    assert PINNED["torch"] == "2.14.1"
    assert [version for version in PINNED.values() if "+" in version or "/" in version] == []


BUILD = """
import sys
sys.path.insert(0, "wheels")
import backend
getattr(backend, sys.argv[1])(sys.argv[2], {name: "yes" for name in sys.argv[3:]})
"""
LICENSE_SHA256 = "cfc7749b96f63bd31c3c42b5c471bf756814053e847c10f3eb003417bc523d30"
"""The SHA-256 of Apache-2.0 as the Apache Software Foundation publishes it."""


def _built(kind: str, source: Path, target: Path, *settings: str) -> Path:
    """The one file that a build of ``source`` leaves in ``target``."""
    target.mkdir()
    command = [sys.executable, "-c", BUILD, f"build_{kind}", str(target), *settings]
    done = subprocess.run(command, cwd=source, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    (built,) = target.iterdir()
    return built


@pytest.mark.slow
def test_what_is_published_is_the_package_with_its_licence_and_nothing_else(tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    unwanted = shutil.ignore_patterns(
        ".*", "__pycache__", "*.egg-info", "build", "bench-results", "chaos-runs"
    )
    shutil.copytree(ROOT, tree, ignore=unwanted, symlinks=True)
    sdist = _built("sdist", tree, tmp_path / "sdist")
    with tarfile.open(sdist) as archive:
        unpack(archive, tmp_path)
    unpacked = tmp_path / sdist.name.removesuffix(".tar.gz")
    assert {entry.name for entry in unpacked.iterdir()} == {
        "LICENSE", "MANIFEST.in", "PKG-INFO", "README.md", "distroml", "distroml.egg-info", "pyproject.toml", "setup.cfg",
        "wheels",
    }  # fmt: skip
    assert hashlib.sha256((unpacked / "LICENSE").read_bytes()).hexdigest() == LICENSE_SHA256

    with zipfile.ZipFile(_built("wheel", unpacked, tmp_path / "wheel")) as wheel:
        names = set(wheel.namelist())
        (licence,) = [name for name in names if name.endswith("/licenses/LICENSE")]
        assert wheel.read(licence) == (ROOT / "LICENSE").read_bytes()
    modules = {str(path.relative_to(tree)) for path in (tree / "distroml").rglob("*.py")}
    assert modules <= names
    assert {name.split("/")[0].removesuffix(".dist-info") for name in names} == {
        "distroml",
        unpacked.name,
        "distroml_torchrun.pth",
        "_distroml_torchrun.py",
    }


def _required(wheel: Path) -> set[str]:
    """Packages that pip installs with a wheel, those of extras aside."""
    with zipfile.ZipFile(wheel) as archive:
        (path,) = [name for name in archive.namelist() if name.endswith(".dist-info/METADATA")]
        lines = archive.read(path).decode().splitlines()
    told = [
        line.removeprefix("Requires-Dist: ") for line in lines if line.startswith("Requires-Dist")
    ]
    return {_name(one) for one in told if "extra ==" not in one}


@pytest.mark.slow
def test_a_wheel_has_the_library_that_is_published_as_source_only(tmp_path: Path) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    asked = {_name(one) for one in project["dependencies"]}
    wheel = _built("wheel", ROOT, tmp_path / "wheel")
    assert _required(wheel) == asked - {"pysyncobj"}
    client = _built("wheel", ROOT, tmp_path / "client", "client")
    assert client.name.startswith("distroml_client-")
    assert _required(client) == asked - {
        "pysyncobj",
        "numpy",
        "nvidia-ml-py",
        "safetensors",
        "torch",
    }

    site = tmp_path / "site"
    with zipfile.ZipFile(client) as archive:
        archive.extractall(site)
    program = "from distroml.consensus.raft.library import adapter as l; l.adopt_library(); print(l.syncobj.__file__)"
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    assert Path(done.stdout.strip()).is_relative_to(site)


@pytest.mark.slow
def test_a_wheel_has_the_librarys_licence_also_where_pip_left_it_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As Debian 12's pip installs it: with 'setup.py install', which only lists the licence."""
    library, site = metadata.distribution("pysyncobj"), tmp_path / "site"
    shutil.copytree(str(library.locate_file("pysyncobj")), site / "pysyncobj")
    info = site / "pysyncobj.egg-info"
    info.mkdir()
    (info / "PKG-INFO").write_text(f"Name: pysyncobj\nVersion: {library.version}\n")
    (info / "SOURCES.txt").write_text("LICENSE.txt\npysyncobj/syncobj.py\n")
    monkeypatch.setenv("PYTHONPATH", str(site))

    with zipfile.ZipFile(_built("wheel", ROOT, tmp_path / "wheel")) as wheel:
        (name,) = [name for name in wheel.namelist() if name.endswith("/LICENSE.pysyncobj")]
        licence = wheel.read(name).decode()
    assert "MIT License" in licence
    if original := library.read_text("licenses/LICENSE.txt"):
        assert licence.split() == original.split()


def test_the_build_machine_runs_the_users_command() -> None:
    script = ROOT / ".ci" / "run"
    assert os.access(script, os.X_OK)
    commands = script.read_text().splitlines()
    assert "set -euo pipefail" in commands
    limits = re.fullmatch(
        r"timeout --verbose --kill-after=(\d+)s (\d+)s make test ci ARGS=--strict-skips",
        commands[-1],
    )
    assert sum(map(int, limits.groups())) <= 45 * 60


CHECKS = ("ruff check", "--tier=quick", "bin/mypy", "lint-imports", "run typecheck", "-m tests.sim")
TIERS = ("--tier=integration", "--tier=slow", "pytest tests/deployments", "pytest tests/chaos")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("target", "once", "never"),
    [
        ("test-all", TIERS, ()),
        (
            "ci",
            ["-m tests.ci gather", "-m tests.ci run"],
            [*TIERS, "tests.stacks", "[jax,tensorflow]", "micromamba"],
        ),
    ],
)
def test_make_runs_each_part_once(target: str, once: list[str], never: list[str]) -> None:
    command = ["make", "--dry-run", "test", target]
    shown = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    expected = dict.fromkeys([*CHECKS, *once], 1) | dict.fromkeys(never, 0)
    assert {part: shown.count(part) for part in expected} == expected


@pytest.mark.integration
def test_the_quick_tests_install_only_the_base_environment() -> None:
    command = ["make", "--dry-run", "--always-make", "test"]
    shown = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert "--tier=quick" in shown
    assert not re.findall(r"apt-get|npm |micromamba|bin/mypy|\[frameworks]|\[docs]", shown)


@pytest.mark.parametrize(
    "target",
    [
        "venv",
        "demo",
        "test",
        "test-all",
        "ci",
        "check",
        "golden",
        "fuzz",
        "format",
        "bench",
        "clean",
    ],
)
def test_make_explains_its_targets(target: str) -> None:
    shown = subprocess.run(["make", "help"], cwd=ROOT, capture_output=True, text=True, check=True)
    assert re.search(rf"make {target} +\w", shown.stdout)
