"""A worker refuses a class that does not fit the job's framework, and a framework that its node lacks."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side import user_code
from distroml.runtime.training.frameworks import loading
from distroml.runtime.training.state.values.variables.user_code import is_user_code
from distroml.spec import convert_spec

CODE = """\
import distroml

class OfTorch(distroml.FrameworkAdapter): ...
class OfKeras(distroml.KerasAdapter): ...
class OfJax(distroml.JaxAdapter): ...
class Stepping(OfJax):
    def train_step(self, state, batch, dist): ...
def function(): ...
"""


def load(framework: str, name: str, **fields: Any) -> Any:
    spec = convert_spec({"framework": framework, "entrypoint": f"some_adapters:{name}"} | fields)
    return loading.adapter_of(SimpleNamespace(spec=spec, threads=3, datasets=()))


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "some_adapters.py").write_text(CODE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(os, "environ", os.environ.copy())
    monkeypatch.setattr(user_code, "_loaded", user_code.loaded())
    monkeypatch.setattr(loading, "missing_for_framework", lambda _: "")
    monkeypatch.setattr(f"{is_user_code.__module__}._adapter_packages", frozenset())
    engine = SimpleNamespace(JaxEngine=lambda user: None)
    monkeypatch.setitem(sys.modules, f"{loading.__package__}.jax.engine", engine)


@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize(
    ("framework", "name", "told"),
    [
        ("pytorch", "OfJax", "Add 'framework: jax' to the job"),
        (
            "jax",
            "OfTorch",
            "Set 'framework: pytorch', or derive the class from distroml.JaxAdapter",
        ),
        ("jax", "OfKeras", "Set 'framework: tensorflow'"),
        ("jax", "function", "is not a class derived from distroml.JaxAdapter"),
    ],
)
def test_a_class_that_does_not_fit_is_refused(framework: str, name: str, told: str) -> None:
    with pytest.raises(InvalidSpec, match=told):
        load(framework, name)


@pytest.mark.usefixtures("installed", "warning_job")
def test_what_seems_to_be_unused_gets_a_warning(capfd: pytest.CaptureFixture[str]) -> None:
    load("jax", "OfJax")
    assert not any(capfd.readouterr())
    load("jax", "Stepping")
    log = "".join(capfd.readouterr())
    assert "defines train_step, which distroml.JaxAdapter never calls" in log


@pytest.mark.usefixtures("installed")
def test_an_installed_adapter_and_its_bases_are_user_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    modules = {
        "team_job": "import team_base, third_party\nclass Job(team_base.OfJax, third_party.Mixin): ...",
        "team_base": CODE,
        "third_party": "class Mixin: ...",
    }
    (folder := tmp_path / "site-packages").mkdir()
    for name, code in modules.items():
        (folder / f"{name}.py").write_text(code)
    monkeypatch.syspath_prepend(folder)
    load("jax", "", entrypoint="team_job:Job")
    assert list(filter(is_user_code, modules)) == ["team_job", "team_base"]


@pytest.mark.parametrize("framework", ["jax", "tensorflow"])
def test_a_missing_framework_is_refused_with_the_command_that_installs_it(framework: str) -> None:
    with pytest.raises(InvalidSpec, match=rf"on this node: pip install '\.\[{framework}\]'"):
        load(framework, "Any")
