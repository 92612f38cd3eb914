"""What counts as a parameter of a run."""

from __future__ import annotations

import pytest

from distroml.http.experiments.params import params_of
from distroml.spec import JobSpec, convert_spec


@pytest.mark.parametrize(
    ("arguments", "params"),
    [
        ("--lr 1e-3 --batch-size=64 -j 2", {"lr": 0.001, "batch_size": 64, "j": 2}),
        (
            "--amp --shift -0.5 --compile=False --last",
            {"amp": True, "shift": -0.5, "compile": False, "last": True},
        ),
        ("optimizer.lr=0.1 +model=large", {"optimizer.lr": 0.1, "model": "large"}),
        (
            "--sizes 64 32 --title 'é b' \\\n  --empty=",
            {"sizes": "64 32", "title": "é b", "empty": ""},
        ),
        ("--lr 1 --lr 2 data/", {"lr": 2, "script": "python train.py data/"}),
        ("--workers 8", {"workers": 8, "resources.workers": 1}),
        (f"--commit 1e999 --id {'9' * 30}", {"commit": "1e999", "id": "9" * 30}),
    ],
)
def test_the_arguments_of_a_script(arguments: str, params: dict[str, object]) -> None:
    found = params_of(JobSpec(script=f"python train.py {arguments}"))
    assert found == {"script": "python train.py", "workers": 1} | params


@pytest.mark.parametrize(
    "program", ["python -u -m train", "python -mtrain", "bash run.sh", "./run"]
)
def test_options_of_python_are_not_those_of_the_script(program: str) -> None:
    spec = JobSpec(script=f"{program} --lr 2", env={"FOLD": "3"}, params={"depth": 4})
    assert params_of(spec) == {"script": program, "lr": 2, "env.FOLD": 3, "depth": 4, "workers": 1}


def test_a_default_is_the_same_whether_it_is_written_or_not() -> None:
    written = params_of(convert_spec({"model_options": {"hidden": 128}}))
    assert written == params_of(JobSpec())
    assert (written["lr"], written["model_options.hidden"]) == (0.001, 128)
