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
from distroml.spec import convert_spec

CODE = """\
import distroml

class OfTorch(distroml.FrameworkAdapter): ...
class OfKeras(distroml.KerasAdapter): ...
class OfJax(distroml.JaxAdapter): ...
class Stepping(OfJax):
    def train_step(self, state, batch, dist): ...
class Optimizing(OfJax):
    def build_optimizer(self, spec): ...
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
        ("jax", "Stepping", "defines train_step, which distroml.JaxAdapter never calls"),
    ],
)
def test_a_class_that_does_not_fit_is_refused(framework: str, name: str, told: str) -> None:
    with pytest.raises(InvalidSpec, match=told):
        load(framework, name)


@pytest.mark.usefixtures("installed")
def test_a_rate_that_nothing_reads_is_refused() -> None:
    load("jax", "OfJax", hyperparameters={"lr": 0.5})
    load("jax", "Optimizing")
    with pytest.raises(InvalidSpec, match=r"hyperparameters\.lr has no effect"):
        load("jax", "Optimizing", hyperparameters={"lr": 0.5})


@pytest.mark.parametrize("framework", ["jax", "tensorflow"])
def test_a_missing_framework_is_refused_with_the_command_that_installs_it(framework: str) -> None:
    with pytest.raises(InvalidSpec, match=rf"on this node: pip install 'distroml\[{framework}\]'"):
        load(framework, "Any")
