"""``distroml checkpoint export`` gives the ``state_dict`` of each model in a state directory."""

import copy
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from distroml.cli.main import run
from distroml.runtime.checkpoint.kept import export, verifying, weights
from distroml.runtime.script.inside.state.capture.digests import digests_of
from tests.runtime.checkpoint.kept.states import keep, state_of
from tests.runtime.storage.stores.conftest import BUCKET, aws, s3_server  # noqa: F401

ROOT = Path(__file__).parents[4]


@pytest.fixture
def command(tmp_path, capsys, monkeypatch):
    """Return a function that exports from the folder ``state``, and returns what was printed."""
    monkeypatch.chdir(tmp_path)

    def call(line="state -o out.safetensors", *, fails=False):
        code = run(["checkpoint", "export", *line.split()])
        printed = "".join(capsys.readouterr())
        assert bool(code) == fails, printed
        assert not list(tmp_path.glob(".*"))
        return " ".join(printed.split())

    return call


def assert_same(found, expected):
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=0)


class Odd(nn.Module):
    """A model with each kind of entry that a ``state_dict`` may have."""

    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(90, 70), nn.Linear(70, 90)
        self.head.weight = self.embedding.weight
        self.transposed = nn.Parameter(self.embedding.weight.detach().t())
        self.module = nn.Conv2d(3, 4, 2, dtype=torch.bfloat16).to(memory_format=torch.channels_last)
        self.norm = self.again = nn.BatchNorm1d(3)
        self.register_buffer("mask", torch.rand(3, 5).t() > 0.5)
        self.register_buffer("nothing", torch.empty(0, 3))
        self.register_buffer("cache", torch.rand(2), persistent=False)

    def get_extra_state(self):
        return torch.tensor([1, 2], dtype=torch.int16)

    def set_extra_state(self, state):
        pass


@pytest.mark.parametrize("file", ["out.safetensors", "out.pt"])
def test_the_file_loads_strictly_into_the_model_without_its_wrappers(command, file):
    model = Odd()
    expected = model.state_dict()
    model.module = nn.DataParallel(model.module)
    keep("state", state_of(model=nn.DataParallel(model), twice=nn.DataParallel(model)), 7)
    assert f"Wrote {file}: 'model' at step 7" in command(f"state -o {file}")
    found = torch.load(file, weights_only=True) if file == "out.pt" else load_file(file)
    assert_same(found, expected)
    Odd().load_state_dict(found, strict=True)
    assert sorted(os.listdir()) == [file, "state"]


@pytest.mark.integration
def test_the_prefix_of_a_compiled_model_is_removed(command):
    model = nn.Sequential(nn.Linear(2, 2))
    expected, model[0] = model.state_dict(), torch.compile(model[0], backend="eager")
    keep("state", state_of(model=torch.compile(model, backend="eager")))
    command()
    assert_same(load_file("out.safetensors"), expected)


def test_the_optimized_model_gets_the_named_file_and_each_other_one_its_own(command):
    model = nn.Linear(2, 2)
    models = {"trainer.ema": copy.deepcopy(model), "loss": nn.MSELoss(), "model": model}
    models["trainer.ema"].weight.data = model.weight.data
    state = state_of(torch.optim.SGD(model.parameters()), **models)
    keep("state", state, 1)
    models["trainer.ema"].weight.data = model.weight.data / 2  # no longer the same tensor
    model.register_buffer("later", torch.ones(1))
    keep("state", state, 2)
    Path("out.trainer-ema.safetensors").touch()
    assert "out.trainer-ema.safetensors exists" in command(fails=True)
    summary = json.loads(command("state -o out.safetensors --force --json"))
    assert [row["model"] for row in summary["models"]] == ["model", "trainer.ema"]
    assert_same(load_file("out.safetensors"), model.state_dict())
    assert_same(load_file("out.trainer-ema.safetensors"), models["trainer.ema"].state_dict())


def test_the_table_is_built_once_for_a_layout(monkeypatch):
    model, tables = nn.BatchNorm1d(2), []
    monkeypatch.setattr(weights, "encode", lambda models: tables.append(models) or b"")
    state = state_of(model=model)
    for _ in range(3):
        state.capture()
        model(torch.rand(2, 2)).sum().backward()
        model.running_mean = model.running_mean + 1
    assert len(tables) == 1


class Trap:
    def __reduce__(self):
        return os.mkdir, ("unpickled",)


def test_no_pickle_is_loaded_and_what_only_a_pickle_has_is_named(command):
    model = Odd()
    model.get_extra_state = Trap
    keep("state", state_of(None, Trap, model=model))
    assert "incomplete: _extra_state is not kept as a tensor" in command()
    assert load_file("out.safetensors").keys() == model.state_dict().keys() - {"_extra_state"}
    assert not Path("unpickled").exists()


def test_a_model_without_any_exportable_tensor_is_refused(command):
    keep("state", state_of(model=nn.Linear(2, 2, dtype=torch.complex128)))
    assert "weight has the dtype torch.complex128" in command(fails=True)


def test_ranks_add_their_stages_and_parameters_that_differ_are_named(command):
    stages = [nn.ModuleDict({"same": nn.Linear(2, 2), name: nn.Linear(2, 2)}) for name in "ab"]
    for rank, stage in enumerate(stages):
        stage["same"].bias.data.zero_()
        stage.register_buffer("count", torch.tensor(rank))
        keep("state", state_of(model=stage), 1, rank, 2)
    assert "different values for same.weight of 'model'" in command()
    assert_same(load_file("out.safetensors"), stages[1].state_dict() | stages[0].state_dict())


def flip(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize(
    ("folder", "harm"),
    [
        ("packs", lambda path: flip(path, 9000)),
        ("packs", lambda path: os.truncate(path, 100)),
        ("packs", Path.unlink),
        ("states", lambda path: flip(path, 50)),
        ("states", lambda path: flip(path, path.read_bytes().index(b"is_optimized"))),
    ],
    ids=["tensor", "short", "missing", "header", "outline"],
)
def test_a_damaged_state_gives_way_to_the_older_one(command, folder, harm):
    older, newer = (nn.Linear(90, 70, bias=False) for _ in range(2))
    keep("state", state_of(model=older), 3)
    keep("state", state_of(model=newer), 5)
    keep("state", state_of(model=newer), 6, rank_count=2)
    harm(*Path("state", folder).glob("*-step-5/*"))
    assert "no undamaged state of that step" in command("state 5 -o out.pt", fails=True)
    printed = command()
    assert "step 5 is damaged" in printed
    assert "at step 3" in printed
    assert_same(load_file("out.safetensors"), older.state_dict())


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("state 2 -o out.pt", "it has these steps: 1"),
        ("./missing -o out.pt", "has no whole state"),
        ("state -o folder", "only its models' weights"),
        ("state -o out.pt --all", "only its models' weights"),
    ],
)
def test_what_a_state_directory_cannot_give_is_refused(command, line, words):
    keep("state", state_of(model=nn.Linear(1, 1)))
    assert words in command(line, fails=True)
    assert os.listdir() == ["state"]


@pytest.mark.integration
def test_a_bucket_is_read_like_a_folder(command, s3_server, aws):  # noqa: F811
    model, url = nn.Linear(90, 70), f"s3://{BUCKET}/exported?endpoint={s3_server}"
    keep(url, state_of(model=model))
    command(f"{url} -o out.safetensors")
    assert_same(load_file("out.safetensors"), model.state_dict())


def test_blobs_are_read_a_few_at_a_time(command, monkeypatch):
    model, sizes = nn.Sequential(*(nn.Linear(80, 80, bias=False) for _ in range(6))), []
    keep("state", state_of(model=model))
    read_into = export.StateFolder.read_into

    def measured(folder, file, targets):
        sizes.append(sum(map(len, targets.values())))
        read_into(folder, file, targets)

    monkeypatch.setattr(export.StateFolder, "read_into", measured)
    monkeypatch.setattr(verifying, "BATCH_BYTES", 2 * model[0].weight.nbytes)
    command()
    assert max(sizes) == verifying.BATCH_BYTES
    assert_same(load_file("out.safetensors"), model.state_dict())


@pytest.mark.parametrize("size_bytes", [1, 8167, 8168, 8169, 50_001])
def test_the_formats_digest_is_that_of_the_ranks(size_bytes):
    data = torch.randint(256, (size_bytes,), dtype=torch.uint8)
    assert [weights.digest_of(data.numpy().data)] == digests_of([data])


@pytest.mark.slow
@pytest.mark.integration("fsdp2")
@pytest.mark.parametrize(
    "layouts",
    ["fsdp2 hsdp fsdp2-and-tp by-hand", "fsdp1 fsdp1-original fsdp1-unsharded", "zero3"],
    ids=["fsdp2", "fsdp1", "zero3"],
)
def test_shards_are_joined_to_what_their_framework_gathers(command, tmp_path, layouts):
    variables = {
        "PYTHONPATH": f"{ROOT}:{sys.prefix}/sharding",
        "DS_ACCELERATOR": "cpu",
        "OMP_NUM_THREADS": "1",
    }
    words = ["-m", "tests.runtime.checkpoint.kept.sharded", tmp_path, *layouts.split()]
    subprocess.run([sys.executable, *words], env=os.environ | variables, check=True, timeout=200)
    for layout in layouts.split():
        assert command(f"{layout} -o {layout}.safetensors").startswith("Wrote")
        assert_same(load_file(f"{layout}.safetensors"), torch.load(f"{layout}.pt"))
