"""A new process gets the values that the top of the lost one's script had made, except for those that belong to a process."""

from __future__ import annotations

import itertools
import os
import time
import uuid
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import networkx
import pytest
import torch

from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.state.variables.carried import NotCarried
from tests.runtime.script.inside.state.variables.conftest import ROOM_BYTES, Run


def test_unseeded_values_are_the_lost_ranks_through_two_failures(run: Run) -> None:
    def start() -> Any:
        split = torch.utils.data.random_split(range(5000), [0.9, 0.1])
        return SimpleNamespace(name=uuid.uuid4(), split=split, held_out=(torch.rand(200, 100), 1))

    job = run(start)
    lost = job.script
    for _ in range(2):
        new = job.step().replace()
        assert (new.name, list(new.split[0])) == (lost.name, list(lost.split[0]))
        assert new.held_out[0].equal(lost.held_out[0])


@pytest.mark.frameworks
def test_an_unseeded_split_of_an_arrow_dataset_is_the_lost_ranks(run: Run) -> None:
    from datasets import Dataset

    def start() -> Any:
        split = Dataset.from_dict({"x": list(range(200))}).train_test_split(0.2)
        return SimpleNamespace(split=split, mapped=split["test"].map(lambda row: {"y": -row["x"]}))

    job = run(start)
    lost, new = job.script, job.replace()
    assert (new.split["train"][:], new.mapped[:]) == (lost.split["train"][:], lost.mapped[:])


def test_what_belongs_to_a_process_stays(run: Run) -> None:
    starts, made = itertools.count(), []

    def start() -> Any:
        n = next(starts)
        own = {
            "pid": n,
            "text_hash": n,
            "local_rank": n,
            "where": f"cuda:{n}",
            "port": str(n),
            "began": time.monotonic(),
        }
        made.append(own | {"last_checkpoint": f"checkpoint-{n}" if n else None})
        return SimpleNamespace(**made[-1], settings=made[-1] | {"checkpoint_dir": f"run-{n}"})

    job = run(start)
    for _ in range(2):
        new = job.step().replace()
        assert vars(new) == made[-1] | {"settings": made[-1] | {"checkpoint_dir": "run-0"}}


def test_on_another_node_the_runs_folder_is_made_and_a_temporary_one_is_its_own(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start() -> Any:
        one = SimpleNamespace(out=Path(uuid.uuid4().hex), scratch=tmp_path / uuid.uuid4().hex)
        one.out.mkdir(), one.scratch.mkdir()
        return one

    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    job = run(start)
    lost = job.script
    lost.out.rmdir(), lost.scratch.rmdir()
    new = job.replace()
    assert (new.out, new.out.is_dir(), new.scratch.is_dir()) == (lost.out, True, True)
    assert new.scratch != lost.scratch


def test_unseeded_data_that_is_too_large_is_named(run: Run) -> None:
    job = run(lambda: SimpleNamespace(held_out=torch.rand(ROOM_BYTES // 2)))
    with pytest.raises(NotCarried, match=r"'script\.held_out' is not what the lost .*; seed"):
        job.replace()


def test_a_function_that_a_hook_has_wrapped_is_not_named(
    run: Run, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A standby process wraps the function differently than the first process did."""
    library = torch.distributed.distributed_c10d
    monkeypatch.setattr(library, "init_process_group", library.init_process_group)
    job = run(lambda: SimpleNamespace(init_process_group=library.init_process_group))
    MEMORY.steer(library, "init_process_group", lambda function, *arguments: function(*arguments))
    job.replace()
    assert "keeps its own" not in "".join(capfd.readouterr())


def test_a_difference_in_a_librarys_object_is_named(
    run: Run, capfd: pytest.CaptureFixture[str]
) -> None:
    run(lambda: SimpleNamespace(client=networkx.Graph(session=uuid.uuid4().hex))).replace()
    assert "keeps its own 'script.client.graph'" in "".join(capfd.readouterr())


def test_a_pid_that_was_noted_during_training_becomes_the_new_one(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = run(SimpleNamespace).step(
        lambda one: vars(one).update(seeded_in_pid=os.getpid(), count=os.getpid())
    )
    lost = os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: lost + 1)
    assert vars(job.replace()) == {"seeded_in_pid": lost + 1, "count": lost}


def test_nothing_is_said_of_equal_values(run: Run, capfd: pytest.CaptureFixture[str]) -> None:
    class Settings:
        rate = 0.1

    run(
        lambda: SimpleNamespace(cls=Settings, settings=Settings(), module=os, pair=(1, []))
    ).replace()
    assert "".join(capfd.readouterr()) == ""
