"""What a script changes between steps reaches a new process, or is named."""

from __future__ import annotations

import copy
import datetime
import importlib
import itertools
import random
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from pathlib import Path
from types import MethodType, SimpleNamespace
from typing import Any, NamedTuple

import networkx
import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.state.variables.carried import NotCarried
from distroml.runtime.training.state.values.variables.encoding import encode
from tests.runtime.script.inside.state.variables.conftest import ROOM_BYTES, Run


class Phase(Enum):
    WARM = "warm"


class Pair(NamedTuple):
    step: int
    losses: list[float]


@dataclass(frozen=True, slots=True)
class Result:
    loss: float


class Meter:
    def __init__(self) -> None:
        self.total = 0.0


def process() -> Any:
    """The objects of one start of a script."""
    calls = 0

    def count() -> int:
        nonlocal calls
        calls += 1
        return calls

    class Counted(nn.Linear):
        made = 0

    layer = Counted(2, 2)
    nn.init.ones_(layer.weight), nn.init.ones_(layer.bias)
    history: list[Any] = []
    return SimpleNamespace(
        best=None,
        flag=False,
        history=history,
        alias=history,
        recent=deque(maxlen=2),
        by_name=defaultdict(list),
        meters={("train", 0): Meter()},
        count=count,
        layer=layer,
        generator=np.random.default_rng(0),
        scheduler=torch.optim.lr_scheduler.StepLR(torch.optim.SGD(layer.parameters(), 1.0), 2),
        data=torch.zeros(20_000),
        counter=itertools.count(),
        batches=iter(torch.utils.data.DataLoader(range(4))),
        items=iter([1, 2, 3]),
        stream=(one for one in range(9)),
        activation=torch.relu,
        temporary=1,
        draws=[random.Random(0).random, random.Random(0).uniform, np.random.default_rng(0).random],
        number=itertools.count().__next__,
        graph=networkx.path_graph(2),
        groups=networkx.utils.UnionFind().union,
    )


def test_plain_data_arrives_wherever_it_is_kept(run: Run) -> None:
    def train(one: Any) -> None:
        one.best, one.added = torch.tensor(0.5), {"a": (1, 2)}
        one.history.append({"loss": 1.0})
        one.recent.extend([1, 2, 3])
        one.by_name["loss"].append(2.0)
        one.meters["train", 0].total = 3.0
        one.count(), one.generator.random()
        one.layer.weight.data.mul_(2), one.layer.eval()
        type(one.layer).made = 7
        one.scheduler.last_epoch = 5
        del one.temporary

    job = run(process).step(train)
    job.replace()
    assert job.step().risk == ""
    new = job.replace()
    assert (new.best, new.added, new.alias) == (0.5, {"a": (1, 2)}, [{"loss": 1.0}])
    assert (new.recent, new.recent.maxlen, new.by_name["other"]) == (deque([2, 3]), 2, [])
    assert (new.meters["train", 0].total, new.count(), type(new.layer).made) == (3.0, 2, 7)
    assert new.generator.random() == np.random.default_rng(0).random(2)[1]
    assert new.scheduler.optimizer.param_groups[0]["params"][0].tolist() == [[2, 2], [2, 2]]
    assert (new.layer.training, new.scheduler.last_epoch) == (False, 5)
    assert not hasattr(new, "temporary")


def test_a_generator_of_which_only_a_method_is_kept_arrives(run: Run) -> None:
    def draw(one: Any) -> list[float]:
        return [one.draws[0](), one.draws[1](0, 1), one.draws[2]()]

    calm = process()
    draw(calm)
    assert draw(run(process).step(draw).replace()) == draw(calm)


MADE: dict[str, Callable[[], object]] = {
    "constants": lambda: [
        Phase.WARM,
        Path("a"),
        datetime.date(2020, 1, 2),
        Decimal("0.1"),
        np.float32(2),
    ],
    "named tuple": lambda: Pair(1, [0.5]),
    "result of max": lambda: torch.ones(2, 2).max(0),
    "dataclass": lambda: Result(0.5),
    "many objects": lambda: [(Meter(), Result(at)) for at in range(300)],
    "long list": lambda: list(range(70_000)),
    "long set": lambda: set(map(str, range(500))),
    "counter": lambda: Counter(range(500)),
    "generators": lambda: (torch.Generator().manual_seed(3), np.random.RandomState(3)),
    "arrays": lambda: {
        "a": np.array(["x", None]),
        "b": torch.ones(2, 3).bfloat16().T,
        "c": np.ones((0, 2)),
    },
    "layers": lambda: nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)).eval(),
    "function": lambda: torch.tanh,
    "method": lambda: Meter().__init__,
}


@pytest.mark.parametrize("kind", MADE)
def test_what_is_made_during_training_arrives_through_two_failures(run: Run, kind: str) -> None:
    made = MADE[kind]()
    job = run(lambda: SimpleNamespace(best=None))
    job.step(lambda one: setattr(one, "best", made), only_first=True)
    for _ in range(2):
        assert job.risk == ""
        arrived = job.replace().best
        assert (type(arrived), _shown(arrived)) == (type(made), _shown(made))
        job.step()


def _shown(value: Any) -> object:
    if isinstance(value, nn.Module):
        return repr(value), value(torch.ones(1, 2)).tolist(), list(value.state_dict())
    return encode(value).data


@pytest.mark.frameworks
@pytest.mark.parametrize("library", ["pandas", "polars"])
def test_a_table_arrives_through_two_failures(run: Run, library: str) -> None:
    table = importlib.import_module(library).DataFrame({"epoch": [1, 2], "name": ["a", "b"]})
    job = run(lambda: SimpleNamespace(results=None))
    job.step(lambda one: setattr(one, "results", table), only_first=True)
    for _ in range(2):
        assert job.risk == ""
        assert job.replace().results.equals(table)
        job.step()


def test_images_arrive_and_one_from_a_file_is_not_loaded(run: Run, tmp_path: Path) -> None:
    Image.new("RGB", (4, 4)).save(tmp_path / "photo.png")
    with Image.open(tmp_path / "photo.png") as photo:
        job = run(lambda: SimpleNamespace(photo=photo, canvas=Image.new("L", (4, 4))))
        samples = [Image.new(mode, (4, 4), "red") for mode in ("RGB", "P")]
        job.step(lambda one: setattr(one, "samples", samples), only_first=True)
        job.step(lambda one: one.canvas.putpixel((1, 2), 7))
        assert job.risk == ""
        new = job.replace()
        assert (new.samples, new.canvas.getpixel((1, 2))) == (samples, 7)
        assert photo.tile  # loading empties it


def test_a_dict_with_a_lambda_for_a_factory_still_works(run: Run) -> None:
    job = run(SimpleNamespace)
    job.step(lambda one: setattr(one, "sums", defaultdict(lambda: defaultdict(lambda: 7))))
    sums = job.step(lambda one: one.sums["a"].update(b=1)).replace().sums
    assert (sums["a"]["b"], sums["a"]["c"], sums["d"]["e"]) == (1, 7, 7)


def test_objects_are_shared_and_separate_as_they_were(run: Run) -> None:
    def start() -> Any:
        phases, both = [SimpleNamespace(n=at, f=lambda: 0) for at in range(2)], [0]
        return SimpleNamespace(
            model=nn.Linear(2, 2), phase=phases[0], phases=phases, a=both, b=both, rows=[]
        )

    def train(one: Any) -> None:
        one.phase, one.a, one.row = one.phases[1], [1], [len(one.rows)]
        one.rows.append(one.row)
        one.views, one.copy = one.model.state_dict(), copy.deepcopy(one.model)

    job = run(start)
    for _ in range(20):
        job.step(train)
    new = job.step(lambda one: setattr(one, "best", one.rows[3])).replace()
    assert job.risk == ""
    assert (new.phase is new.phases[1], [one.n for one in new.phases]) == (True, [0, 1])
    assert (new.a, new.b, new.rows) == ([1], [0], [[at] for at in range(20)])
    assert new.row is new.rows[-1]
    assert new.best is new.rows[3]
    assert (
        new.views["weight"].data_ptr() == new.model.weight.data_ptr() != new.copy.weight.data_ptr()
    )


def test_what_only_the_new_process_changed_is_set_back(run: Run) -> None:
    new = run(process).replace(lambda one: (setattr(one, "flag", True), one.history.append(1)))
    assert (new.flag, new.history) == (False, [])


CANNOT_TRAVEL: dict[str, Callable[[Any], object]] = {
    "counter": lambda one: next(one.counter),
    "batches": lambda one: next(one.batches),
    "items": lambda one: next(one.items),
    "stream": lambda one: next(one.stream),
    "activation": lambda one: setattr(one, "activation", lambda x: x),
    "best": lambda one: setattr(one, "best", networkx.Graph()),
    "history": lambda one: one.history.extend([*range(300), iter(())]),
    "number": lambda one: one.number(),
    "graph": lambda one: one.graph.add_edge(0, 1, weight=2),
    "groups": lambda one: one.groups(1, 2),
}


@pytest.mark.parametrize("name", CANNOT_TRAVEL)
def test_what_cannot_travel_is_named_before_and_at_the_failure(run: Run, name: str) -> None:
    job = run(process).step(CANNOT_TRAVEL[name])
    assert job.risk.startswith(f"'script.{name}")
    with pytest.raises(NotCarried, match=rf"'script\.{name}"):
        job.replace()


def test_a_risk_ends_with_its_cause(run: Run) -> None:
    job = run(process).step(CANNOT_TRAVEL["best"]).step(lambda one: setattr(one, "best", 1))
    assert (job.risk, job.replace().best) == ("", 1)


def test_a_library_that_only_fills_its_caches_has_not_changed(run: Run) -> None:
    job = run(process).step(lambda one: (one.graph.adj[0], one.graph.degree(1), [*one.graph.edges]))
    job.replace()
    assert job.risk == ""


def test_generators_and_the_scripts_objects_arrive_inside_a_librarys_object(run: Run) -> None:
    def start() -> Any:
        meter = Meter()
        return SimpleNamespace(
            graph=networkx.Graph(meter=meter, rng=random.Random(0)), deep=[[[[meter]]]]
        )

    job = run(start).step(
        lambda one: setattr(one.deep[0][0][0][0], "total", one.graph.graph["rng"].random())
    )
    lost, new = job.script.graph.graph, job.replace().graph.graph
    assert (new["meter"].total, new["rng"].random()) == (lost["meter"].total, lost["rng"].random())


def test_the_iterator_of_a_stream_is_left_to_its_loader(run: Run) -> None:
    class Stream(torch.utils.data.IterableDataset[int]):
        rest = __iter__ = None

    job = run(lambda: SimpleNamespace(stream=Stream()))
    job.step(lambda one: vars(one.stream).update(rest=iter([1]), epoch=2))
    assert (job.risk, job.replace().stream.epoch) == ("", 2)


@pytest.mark.frameworks
def test_a_streamed_arrow_dataset_is_left_to_its_loader(run: Run) -> None:
    from datasets import Dataset

    def start() -> Any:
        rows = Dataset.from_dict({"x": [1, 2, 3]}).to_iterable_dataset()
        return SimpleNamespace(stream=rows.map(lambda row: row).filter(lambda row: True))

    job = run(start).step(lambda one: next(iter(one.stream)))
    assert (job.risk, len(list(job.replace().stream))) == ("", 3)


def test_a_recurrent_layer_may_be_moved_and_copied(run: Run) -> None:
    job = run(lambda: SimpleNamespace(model=nn.LSTM(2, 2, 3)))
    job.step(lambda one: setattr(one, "best", copy.deepcopy(one.model.to("cpu"))))
    lost, survivor, new, inputs = job.script, job.ranks[1].script, job.replace(), torch.ones(3, 2)
    assert job.risk == ""
    assert new.model(inputs)[0].equal(survivor.model(inputs)[0])
    assert new.best(inputs)[0].equal(lost.best(inputs)[0])


def test_one_changed_element_arrives(run: Run) -> None:
    def start() -> Any:
        rows = [{"label": 0} for _ in range(2000)]
        return SimpleNamespace(rows=rows, array=np.zeros(20_000), tensor=torch.zeros(20_000))

    def correct(one: Any) -> None:
        one.rows[777]["label"] = one.array[777] = one.tensor.data[777] = 1

    new = run(start).step().step(correct, only_first=True).replace()
    assert (new.rows[777]["label"], new.array[777], new.tensor[777]) == (1, 1, 1)


def averaging() -> Any:
    return SimpleNamespace(average={"weight": torch.zeros(ROOM_BYTES // 2)}, outputs=[])


def average(one: Any) -> None:
    one.average["weight"].data.add_(1)


@pytest.mark.integration
def test_what_all_ranks_have_arrives_at_any_size_without_being_sent(run: Run) -> None:
    job = run(averaging)
    for count in (2, 4):
        for _ in range(2):
            job.step(lambda one: (average(one), one.outputs.extend(torch.ones(300, 1000))))
        assert (job.risk, job.sent_bytes < ROOM_BYTES / 10) == ("", True)
        new = job.replace()
        assert (new.average["weight"].unique().tolist(), len(new.outputs)) == ([count], 300 * count)


@pytest.mark.parametrize("steps", [1, 4])
def test_a_large_average_of_one_rank_is_named(run: Run, steps: int) -> None:
    job = run(averaging)
    for _ in range(steps):
        assert "'script.average.weight'" in job.step(average, only_first=True).risk
    with pytest.raises(DistroMLError, match=r"'script\.average\.weight'"):
        job.replace()


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(4))
def test_random_changes_and_failures_end_as_a_calm_run(run: Run, seed: int) -> None:
    def start() -> Any:
        return SimpleNamespace(
            rows=[[0]],
            recent=deque(maxlen=40),
            table={},
            seen=set(),
            meters=[Meter()],
            best=None,
            pair=([], Meter()),
        )

    changes: list[Callable[[Any, int], object]] = [
        lambda one, n: one.rows.extend([at] for at in range(n)),
        lambda one, n: one.rows[n % len(one.rows)].append(n),
        lambda one, n: one.rows.__delitem__(slice(max(1, len(one.rows) - n), None)),
        lambda one, n: one.rows.reverse(),
        lambda one, n: one.recent.extend(range(n // 8)),
        lambda one, n: one.table.update({(at,): [n] for at in range(n, n + 30)}),
        lambda one, n: one.table.pop((n,), None),
        lambda one, n: one.seen.symmetric_difference_update(range(n)),
        lambda one, n: one.meters.insert(n % 3, Meter()),
        lambda one, n: setattr(one.meters[n % len(one.meters)], "total", n),
        lambda one, n: setattr(one, "best", one.meters[n % len(one.meters)]),
        lambda one, n: one.best and setattr(one.best, "total", -n),
        lambda one, n: setattr(one, "pair", ([n], one.meters[0])),
        lambda one, n: one.pair[0].append(torch.tensor(n)),
    ]
    draw, calm, job = random.Random(seed), start(), run(start)
    for _ in range(50):
        for change in draw.choices(changes, k=3):
            number = draw.randrange(200)
            change(calm, number), change(job.script, number)
        assert job.step().risk == ""
        if draw.random() < 0.2:
            for name, value in vars(job.replace()).items():
                assert encode(value).data == encode(getattr(calm, name)).data, name


def test_a_librarys_decorated_method_in_an_attribute_is_no_risk(run: Run) -> None:
    """Transformers 4.57 leaves one in each layer whose hidden states it has returned."""
    decorated = nn.parallel.DistributedDataParallel.no_sync
    job = run(lambda: SimpleNamespace(model=nn.Identity()))
    job.step(lambda one: setattr(one.model, "forward", MethodType(decorated, one.model)))
    assert job.risk == ""
    model = job.replace().model
    assert model.forward == MethodType(decorated, model)


@pytest.mark.parametrize("container", [list, tuple, lambda tensors: dict(enumerate(tensors))])
@pytest.mark.parametrize("length", [2, 100])
def test_tensors_in_containers_keep_their_addresses(run: Run, container: Any, length: int) -> None:
    job = run(lambda: SimpleNamespace(sums=container([torch.zeros(2) for _ in range(length)])))
    job.step(lambda script: [script.sums[at].add_(at) for at in range(length)])
    before: list[Any] = []
    new = job.replace(lambda script: before.extend(script.sums[at] for at in range(length)))
    assert all(new.sums[at] is before[at] for at in range(length))
    assert before[-1].tolist() == [length - 1] * 2


def test_a_tensor_that_differs_from_start_to_start_keeps_its_address(run: Run) -> None:
    job = run(lambda: SimpleNamespace(inputs=torch.rand(4)))
    lost, before = job.script.inputs, []
    new = job.replace(lambda script: before.append(script.inputs))
    assert new.inputs is before[0]
    assert torch.equal(new.inputs, lost)
