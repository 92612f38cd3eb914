"""The state directories of earlier builds still open. "Changing what is stored" in ../README.md says what to do if not."""

import pytest
from safetensors.numpy import load_file

from distroml.cli.main import run
from tests.compat.kept.archives import (
    RANKS,
    STATE,
    archives,
    fields_of,
    open_archive,
    updates_in,
)
from tests.launcher.conftest import launch  # noqa: F401

FORKING = "import multiprocessing; multiprocessing.set_start_method('fork')"
"""The archived scripts have no main guard, since their Python forked a loader's processes."""


@pytest.fixture(params=archives(), ids=lambda path: path.name.partition(".")[0])
def known(request, tmp_path):
    return open_archive(request.param, tmp_path)


@pytest.mark.integration
def test_what_the_pickles_name_keeps_its_place_and_its_fields(known):
    for name, stored in known.pickled.items():
        fields = fields_of(name)
        assert [*fields][: len(stored)] == stored, name
        assert all([*fields.values()][len(stored) :]), f"a new field of {name} needs a default"


@pytest.mark.parametrize("kind", RANKS)
def test_the_weights_are_exported(known, kind, tmp_path):
    output = tmp_path / "weights.safetensors"
    assert run(["checkpoint", "export", str(tmp_path / kind / STATE), "-o", str(output)]) == 0
    sums = {key: tensor.sum() for key, tensor in load_file(output).items()}
    assert sums == known.updates[kind][known.steps[kind]]


@pytest.mark.integration
@pytest.mark.parametrize("kind", RANKS)
def test_the_run_continues_to_the_bits_of_an_undisturbed_one(known, kind, launch, tmp_path):  # noqa: F811
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(FORKING)
    line = f"{known.options[kind]} with_{kind}.py"
    continued = launch(line, "", cwd=tmp_path / kind, env={"PYTHONPATH": str(site)})
    continued.exits(0)
    updates = known.updates[kind]
    assert updates_in(continued.out) == {
        at: updates[at] for at in updates if at > known.steps[kind]
    }
    assert (tmp_path / kind / "log-0.txt").read_text().split() == [*map(str, updates)]


@pytest.mark.slow
def test_the_run_continues_on_one_rank_instead_of_two(known, launch, tmp_path):  # noqa: F811
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(FORKING)
    line = f"{known.options['epochs']} --nproc-per-node 1 --accept-changes with_epochs.py"
    continued = launch(line, "", cwd=tmp_path / "epochs", env={"PYTHONPATH": str(site)})
    continued.exits(0)
    assert min(updates_in(continued.out)) == known.steps["epochs"] + 1
    assert "distroml: on 1 rank, " in continued.err
