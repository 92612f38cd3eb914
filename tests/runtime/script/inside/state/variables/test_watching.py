"""Watching a script's variables does it no harm, and costs no more as its run goes on."""

from __future__ import annotations

import cProfile
import threading
import weakref
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from distroml.runtime.script.inside.state.variables import readers
from distroml.runtime.script.inside.state.variables.carried import NotCarried
from distroml.runtime.training.state.values.variables import policy
from distroml.runtime.training.state.values.variables.encoding import encode
from tests.runtime.script.inside.state.variables.conftest import Run


@pytest.mark.parametrize("base", [object, dict, list, set, tuple, ModuleType])
def test_no_lazy_code_is_run(run: Run, base: type) -> None:
    def fail(*_: object) -> None:
        pytest.fail("the script's code was run", pytrace=False)

    names = "getattribute getattr eq len iter repr bool getitem reduce_ex getstate contains"
    methods = dict.fromkeys(
        [*(f"__{one}__" for one in names.split()), "keys", "items", "values"], fail
    )
    lazy = type("Lazy", (base,), methods | {"__class__": property(fail)})
    arguments = {object: (), ModuleType: ("lazy",)}.get(base, ([(at, at) for at in range(40)],))

    def fill(one: Any) -> Any:
        one.alone, one.among = lazy(*arguments), [*range(300), lazy(*arguments)]
        return one

    assert run(lambda: fill(SimpleNamespace())).step(fill).step().risk == ""


def test_a_mapped_file_is_not_read(tmp_path: Path) -> None:
    mapped = np.memmap(tmp_path / "tokens", np.uint8, "w+", shape=2**20)
    assert encode([mapped, np.asarray(mapped)[5:], torch.from_numpy(mapped)]).size_bytes < 1000


def test_tensors_are_neither_kept_alive_nor_made_unresizable(run: Run) -> None:
    def start() -> Any:
        rows = [{"x": torch.ones(1)} for _ in range(20)]
        return SimpleNamespace(rows=rows, inner=SimpleNamespace(x=torch.ones(20_000)))

    script = run(start).step().script
    tensors = [weakref.ref(one.resize_(30_000)) for one in (script.rows[-1]["x"], script.inner.x)]
    del script.rows, script.inner
    assert [one() for one in tensors] == [None, None]


def test_another_thread_may_change_variables_meanwhile(run: Run) -> None:
    job, stop = run(lambda: SimpleNamespace(table={}, rows=[])), threading.Event()
    lost = job.script

    def churn() -> None:
        while not stop.wait(1e-5):
            lost.rows.extend([at] for at in range(30))
            lost.table.update({(len(lost.rows), at): [at] for at in range(30)})
            if len(lost.rows) > 600:
                lost.rows.clear(), lost.table.clear()

    (thread := threading.Thread(target=churn)).start()
    try:
        for _ in range(30):
            job.step()
    finally:
        stop.set()
        thread.join()
    assert (job.step().risk, job.replace()) == ("", lost)


def test_an_error_while_watching_is_a_risk(run: Run) -> None:
    job = run(SimpleNamespace).step(lambda one: setattr(one, "half", object.__new__(nn.Linear)))
    assert "its variables cannot be read (AttributeError" in job.risk
    with pytest.raises(NotCarried, match="cannot be read"):
        job.replace()


@pytest.mark.integration
def test_growing_containers_cost_only_their_new_items_also_after_a_failure(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def collect(one: Any, count: int = 1) -> None:
        for _ in range(count):
            one.outputs.append({"scores": torch.rand(200)})
            one.history["loss"] += [0.5] * 20
            one.by_step[len(one.by_step)] = SimpleNamespace(text="x" * 200)

    def cost_after(count: int) -> np.ndarray:
        job.step(lambda one: collect(one, count), only_first=True).replace()
        for _ in range(policy.MAX_GROWTHS):
            job.step(collect, only_first=True)
        with cProfile.Profile() as profile:
            sent_bytes = sum(job.step(collect, only_first=True).sent_bytes for _ in range(8))
        return np.array([sent_bytes, sum(one.callcount for one in profile.getstats())])

    monkeypatch.setattr(readers, "BUDGET_US", 100)
    job = run(lambda: SimpleNamespace(outputs=[], history={"loss": []}, by_step={}))
    early, late = cost_after(260), cost_after(600)
    assert (late < 1.2 * early).all(), (early, late)
    assert encode(job.script).data == encode(job.replace()).data


class TestBeyondTheBudget:
    @pytest.fixture
    def job(self, run: Run, monkeypatch: pytest.MonkeyPatch) -> Any:
        monkeypatch.setattr(readers, "BUDGET_US", 20)
        job = run(lambda: SimpleNamespace(labels=[0] * 10_000, epoch=0)).step()
        return job.step(lambda one: one.labels.__setitem__(777, 1))

    def test_a_failure_at_once_names_the_value_and_a_survivor_finds_the_change(
        self, job: Any, capfd: pytest.CaptureFixture[str]
    ) -> None:
        job.replace()
        assert "in each step: 'script.labels'" in "".join(capfd.readouterr())
        assert job.ranks[1].variables.scan(is_thorough=True).late == ["script.labels"]

    def test_the_next_epoch_finds_the_change(self, job: Any) -> None:
        assert job.step(lambda one: setattr(one, "epoch", 1)).replace().labels[777] == 1

    def test_after_one_late_change_each_step_compares_all(self, job: Any) -> None:
        for _ in range(20):
            job.step()
        assert sum(job.step(lambda one: one.labels.__setitem__(999, 1)).replace().labels) == 2
