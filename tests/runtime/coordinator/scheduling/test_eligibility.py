"""Ranks and spares go only to nodes that match the job's selector and have what it needs."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.model import JobStatus
from distroml.model.datasets import task_jobs
from distroml.model.datasets.dataset import DatasetVersion, Extent, Lanes, PinnedDataset
from distroml.model.nodes.host_failures import HostFailures
from distroml.model.nodes.inventory import EXTRAS, PODMAN, UV, Inventory
from distroml.model.reports import WorkerFact
from distroml.runtime.coordinator.scheduling.needs import needs_of
from distroml.spec import Checkpointing, Resources
from tests.builders import drain
from tests.runtime.coordinator.scenes import Scene, recovering, why_waiting

BARE = Inventory(
    secrets={"other": ("KEY",)}, packages=dict.fromkeys([*EXTRAS, PODMAN, UV], False), gpus=0
)
FULL = Inventory(labels={"gpu": "a100"}, secrets={"default": ("key",)}, gpus=1)
SCRIPT = {"script": "python train.py"}
A100 = {"node_selector": "gpu=a100"}


class Kinds(Scene):
    def __init__(self, **has: Inventory) -> None:
        self.has = has
        super().__init__(*has)

    def hears(self, name: str, *workers: WorkerFact, **fields: Any) -> None:
        super().hears(name, *workers, inventory=self.has[name], **fields)

    def places(self) -> tuple[str, str]:
        """Return the nodes of the ranks and the nodes of the spares."""
        generation = self.job().generation
        assert generation is not None
        ranks, spares = generation.members, generation.spares
        return "".join(one.node for one in ranks), "".join(one.node for one in spares)


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        (A100, "node_selector 'gpu=a100' does not match a (no label gpu)"),
        ({"node_selector": "node!=a"}, "node_selector 'node!=a' does not match a"),
        ({"secrets": ("KEY",)}, "no secret KEY for project 'default' on a"),
        (
            {"checkpointing": Checkpointing(store="s3://bucket")},
            "on a (pip install '.[s3]' in DistroML's repository)",
        ),
        ({"image": "train"}, "no Podman for the job's image on a"),
        ({"dataset": "digits"}, "no package sklearn on a"),
        (SCRIPT | {"environment": "sub/uv.lock"}, "no package uv on a (pip install uv)"),
        ({"resources": Resources(workers=2, gpus_per_worker=1)}, "no GPU on a"),
    ],
)
def test_a_job_waits_for_a_node_that_suits_it_says_why_and_holds_up_nobody(
    fields: dict[str, Any], why: str
) -> None:
    scene = Kinds(a=BARE, b=FULL)
    scene.log.ok(drain("b"))
    scene.submitted(workers=2, **fields).submitted("next", workers=1).step()
    assert why in why_waiting(scene)["job-1"]
    assert scene.job("next").status is JobStatus.STARTING
    scene.log.ok(drain("b", undo=True))
    scene.step()
    assert scene.places() == ("bb", "")


def test_a_node_that_reports_nothing_gets_any_job_without_a_selector() -> None:
    scene = Kinds(a=Inventory())
    scene.submitted(
        resources=Resources(gpus_per_worker=1), secrets=("KEY",), dataset="digits"
    ).step()
    assert scene.places() == ("a", "")


@pytest.mark.parametrize(("other", "place"), [(FULL, "b"), (BARE, "a")])
def test_a_script_that_names_gpus_gets_them_if_there_are_any(other: Inventory, place: str) -> None:
    scene = Kinds(a=BARE, b=other)
    scene.submitted(workers=1, env={"CUDA_VISIBLE_DEVICES": "0"}, **SCRIPT).step()
    assert scene.places() == (place, "")


def test_spares_growth_and_recovery_obey_the_selector() -> None:
    scene = Kinds(a=BARE, b=FULL, c=BARE)
    scene.running("b", resources=Resources(workers=4, min_workers=1, spares=2), **A100)
    for _ in range(3):
        scene.train()
        scene.step(after_s=2.0)
    assert scene.places() == ("bb", "")
    scene = recovering(Kinds(a=BARE, b=FULL).running("b", resources=Resources(spares=2), **A100))
    scene.step()
    scene.step(after_s=1.0)
    assert (scene.job().generation_number, *scene.places()) == (2, "b", "b")


@pytest.mark.parametrize("ranks", ["b", "bb"])
def test_a_drain_moves_no_rank_to_a_node_that_does_not_suit_it(ranks: str) -> None:
    scene = Kinds(a=BARE, b=FULL).running(*ranks, **A100)
    scene.log.ok(drain("b"))
    assert scene.step() == []


@pytest.mark.parametrize(("aside_for", "place"), [("default", "b"), ("*", "b"), ("other", "a")])
def test_a_host_is_set_aside_for_some_projects(aside_for: str, place: str) -> None:
    scene = Kinds(a=FULL, b=FULL)
    nodes = scene.log.state.nodes
    nodes["a"] = replace(nodes["a"], failures=HostFailures(aside_for=(aside_for,)))
    scene.submitted(workers=1).step()
    assert scene.places() == (place, "")


def test_datasets_need_the_packages_of_their_store_and_format() -> None:
    extent = Extent(files=2, chunks=1, samples=1, size_bytes=1, largest_chunk_bytes=1)
    names = {"project": "default", "name": "wiki", "digest": "", "index": ""}
    source = DatasetVersion(version=1, url="gs://bucket", format="parquet", extent=extent, **names)
    pinned = PinnedDataset(dataset=source, lanes=Lanes(count=1, window_chunks=1))
    job = replace(Scene().submitted().job(), datasets=(pinned,))

    def packages(**fields: Any) -> frozenset[str]:
        return needs_of(replace(job, spec=replace(job.spec, **fields))).packages

    assert packages() == {"gcsfs", "pyarrow", "torch for adapters"}
    assert packages(**SCRIPT) == {"gcsfs", "pyarrow"}
    assert packages(**SCRIPT, environment="requirements.txt") == {"gcsfs"}
    assert packages(script="/opt/venv/bin/python train.py") == {"gcsfs"}
    how = task_jobs.Preparation(code="0" * 64, tokenizer="tokenizer.json")
    spec = task_jobs.spec_of(task_jobs.preparing(source, "new", how, None), hosts=1)
    needs = needs_of(replace(job, spec=spec, datasets=()))
    assert needs.packages == {"gcsfs", "pyarrow", "tokenizers"}


def test_a_node_that_does_not_suit_a_job_is_not_also_named_as_set_aside() -> None:
    scene = Kinds(a=BARE)
    nodes = scene.log.state.nodes
    nodes["a"] = replace(nodes["a"], failures=HostFailures(aside_for=("*",)))
    scene.submitted(**A100).step()
    assert why_waiting(scene)["job-1"].endswith("does not match a (no label gpu)")


def test_a_node_that_isolates_projects_runs_no_image() -> None:
    scene = Kinds(a=Inventory(projects=("default",), packages={PODMAN: True}))
    scene.submitted(workers=1, image="train").step()
    assert "image is refused on a because of --project-users" in why_waiting(scene)["job-1"]
