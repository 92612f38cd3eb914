"""Each option of a launcher is followed, named as needless, or refused."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest

from distroml.errors import InvalidSpec
from distroml.spec import JobSpec, Resources, convert_spec, parse_spec
from distroml.spec.frameworks.launcher_tables import launcher_of
from distroml.spec.frameworks.launchers import without_launcher
from distroml.spec.frameworks.torchrun import OPTIONS, OWN_OPTIONS

ON_ONE = {"resources": {"nodes": 1}}
FOUR = {"resources": {"workers": 4, "nodes": 1}}
ON_TWO = {"resources": {"workers": 4, "nodes": 2}}


@pytest.mark.parametrize(
    ("typed", "script", "fields"),
    [
        ('python  t.py "a b" torchrun', 'python  t.py "a b" torchrun', {}),
        ("torchrun t.py --nnodes 9", "python t.py --nnodes 9", ON_ONE),
        ("torchrun --nproc_per_node=2 --nnodes 2 -- t.py 'a b'", "python t.py 'a b'", ON_TWO),
        ("/opt/v/bin/torchrun --nproc 4 -m pkg.t", "/opt/v/bin/python -m pkg.t", FOUR),
        ("torchrun --no-python --max-restarts 0 ./t.sh", "./t.sh", ON_ONE | {"max_restarts": 0}),
        (
            "torchrun --nnodes 1:3 --nproc 2 t.py",
            "python t.py",
            {"resources": {"workers": 6, "min_workers": 2, "nodes": 3}},
        ),
        (
            "A=1 python3 -W ignore -um torch.distributed.run t.py",
            "python3 -W ignore -u t.py",
            ON_ONE | {"env": {"A": "1"}},
        ),
        (
            "python -m torch.distributed.launch t.py x",
            "python t.py '--local-rank=${local_rank}' x",
            ON_ONE,
        ),
        ("python -m torch.distributed.launch --use_env t.py", "python t.py", ON_ONE),
        ("deepspeed --num_gpus 4 t.py", "python t.py '--local_rank=${local_rank}'", FOUR),
        (
            "accelerate launch --num_machines 2 --num_processes 4 --cpu --mixed_precision bf16 t.py",
            "python t.py",
            ON_TWO | {"env": {"ACCELERATE_USE_CPU": "true", "ACCELERATE_MIXED_PRECISION": "bf16"}},
        ),
    ],
)
def test_a_command_becomes_fields_once(typed: str, script: str, fields: dict[str, Any]) -> None:
    document, _ = without_launcher({"script": typed})
    assert document == {"script": script, **fields}
    assert without_launcher(document) == (document, [])


def test_what_is_dropped_is_named() -> None:
    document, notes = without_launcher(
        {
            "script": "torchrun --rdzv-id 7 -r3 --log_line_prefix_template x --nproc-per-node gpu t.py",
            **FOUR,
        }
    )
    assert document == {"script": "python t.py", **FOUR}
    assert re.search(
        r"--rdzv-id.*\n.* -r, --log-line-prefix-template .*\n.*4 ranks", "\n".join(notes)
    )


@pytest.mark.parametrize(
    ("typed", "told"),
    [
        ("torchrun --nprocs-per-node 2 t.py", "perhaps --nproc-per-node"),
        ("torchrun --nproc-per-node two t.py", "an integer, not 'two'"),
        ("torchrun --nproc-per-node gpu t.py", "--workers"),
        ("accelerate launch t.py", "--workers"),
        ("torchrun --nnodes --standalone t.py", "needs a value"),
        ("torchrun --standalone=1 t.py", "takes no value"),
        ("torchrun --standalone", "no script"),
        ("torchrun -m --no-python t", "either"),
        ("deepspeed --include localhost:1 t.py", "CUDA_VISIBLE_DEVICES"),
        ("torchrun --max-restarts 1 t.py", "max_restarts is 5, but the command makes it 1"),
    ],
)
def test_what_cannot_be_followed_is_refused(typed: str, told: str) -> None:
    with pytest.raises(InvalidSpec, match=told):
        without_launcher({"script": typed, "max_restarts": 5})


def parsed(script: str | None, resources: object) -> JobSpec:
    return parse_spec(msgspec.json.encode({"script": script, "resources": resources}))


@pytest.mark.parametrize(
    ("script", "resources", "one_node"),
    [
        ("torchrun --standalone --nproc-per-node 2 t.py", {}, True),
        ("torchrun --nnodes 1:1 --nproc-per-node 2 t.py", {}, True),
        ("torchrun --nproc-per-node 2 t.py", {}, True),
        ("torchrun --nproc-per-node 2 t.py", {"nodes": 2}, False),
        ("torchrun --nproc-per-node 2 t.py", {"one_node": False}, False),
        ("torchrun --nproc-per-node 2 t.py", Resources(workers=2), True),
        ("torchrun --nnodes 1:2 t.py", {}, False),
        ("accelerate launch --num_processes 2 t.py", {}, True),
        ("deepspeed --num_gpus 2 --hostfile hosts t.py", {}, False),
        ("deepspeed --num_gpus 2 --hostfile hosts --num_nodes 1 t.py", {}, True),
        ("python t.py", {"workers": 2}, False),
        ("python t.py", {"nodes": 1}, True),
        ("python t.py", {"nodes": 1.0}, True),
        ("python t.py", {"nodes": 1, "one_node": False}, False),
        (None, {"nodes": 1}, True),
        (None, {}, False),
    ],
)
def test_one_node_is_inferred_and_survives_a_round_trip(
    script: str | None, resources: object, one_node: bool
) -> None:
    spec = parsed(script, resources)
    assert spec.resources.one_node is one_node
    assert parse_spec(msgspec.json.encode(spec)) == spec


def test_the_defaults_that_an_earlier_version_filled_in_ask_for_nothing() -> None:
    written = {"workers": 4, "min_workers": None, "spares": 0, "gpus_per_worker": 0, "nodes": 1}
    assert not parsed("python t.py", written).resources.one_node


@pytest.mark.parametrize(
    ("script", "resources"),
    [
        ("torchrun --nnodes 2 t.py", {"one_node": True}),
        ("python t.py", {"nodes": 2, "one_node": True}),
    ],
)
def test_one_node_and_several_are_refused_together(script: str, resources: object) -> None:
    with pytest.raises(InvalidSpec, match=r"resources\..*leave one of the two out"):
        parsed(script, resources)


@pytest.mark.parametrize(
    ("script", "resources"),
    [
        ("torchrun --standalone --nnodes 2 t.py", {}),
        ("torchrun --standalone t.py", {"one_node": False}),
        ("torchrun --nnodes 1 --nproc-per-node 2 t.py", {"nodes": 2}),
    ],
)
def test_fields_count_more_than_a_launchers_one_node(script: str, resources: object) -> None:
    assert not parsed(script, resources).resources.one_node
    _, notes = without_launcher({"script": script, "resources": resources})
    assert "Leave that out to keep them together" in notes[-1]


def test_every_option_of_the_installed_torchrun_is_known() -> None:
    torch = importlib.util.find_spec("torch")  # its text is enough, and importing it is slow
    source = (Path(torch.origin).parent / "distributed" / "run.py").read_text()
    options = re.findall(r'^ {8}"(--?[a-z][\w-]*)",$', source, re.MULTILINE)
    assert "--nnodes" in options
    for option in options:
        with pytest.raises(InvalidSpec, match=r"needs a value|no script|is not supported here"):
            without_launcher({"script": f"torchrun {option}"})


def test_every_option_of_distroml_run_has_an_effect() -> None:
    launcher, *_ = launcher_of(["distroml-run"])
    assert {f"--{one.name}" for one in (*OPTIONS, *OWN_OPTIONS)} <= launcher.options.keys()


@pytest.mark.parametrize(
    ("typed", "script", "fields"),
    [
        ("env A=1 MASTER_PORT=1 {}", "python t.py", {"env": {"A": "1"}}),
        ("uv run --frozen --with deepspeed {}", "uv run --frozen --with deepspeed python t.py", {}),
        ("conda run -n torchrun {}", "conda run -n torchrun python t.py", {}),
        ("nice -5 poetry run -- {}", "nice -5 poetry run -- python t.py", {}),
        ("timeout -k 5 2h {}", "timeout -k 5 2h python t.py", {}),
        ("srun -N1 -l --gres gpu:4 {}", "python t.py", {}),
        ("""bash -ec 'exec {} "a; b"'""", "python t.py 'a; b'", {}),
        ("""sh -c '{} "$HOME" *.txt'""", """sh -c 'exec python t.py "$HOME" *.txt'""", {}),
        ("{} -- --r=16", "python t.py --r=16", {}),
    ],
)
@pytest.mark.parametrize(
    "launcher",
    ["torchrun --nproc 4", "python -m torch.distributed.run --nproc 4", "distroml-run --nproc 4"],
)
def test_wrappers_stay_around_each_rank(launcher, typed, script, fields) -> None:
    document, _ = without_launcher({"script": typed.format(f"{launcher} t.py")})
    assert document == {"script": script, **FOUR, **fields}
    assert without_launcher(document) == (document, [])


@pytest.mark.parametrize(
    ("typed", "workers", "told"),
    [
        ("uv run torchrun --nproc 4 t.py", 1, "one worker runs torchrun"),
        ("nice torchrun --nproc 4 t.py", 2, "the command makes it 4"),
        ("nice accelerate launch --config_file c t.py", 2, "--config_file"),
        ("sh -c 'torchrun --nnodes $WORLD_SIZE t.py'", 2, "needs the variable WORLD_SIZE"),
        ("sh -c 'torchrun $OPTIONS t.py'", 2, "only the shell knows"),
        ("nice torchrun --max-restarts 100000 t.py", 2, "max_restarts"),
        ("sh -c 'torchrun --standalone t.py --seed $RANK'", 2, "reads RANK"),
        ("sh -c 'torchrun --nnodes 2 --node-rank $RANK --nproc gpu t.py'", 2, "reads RANK"),
        ("sh -c 'torchrun --nnodes ${WORLD_SIZE:-1} --nproc 2 t.py'", 2, "reads WORLD_SIZE"),
        ("sh -c 'torchrun t.py; echo done'", 2, ""),
        ("sh -c 'A=$B torchrun t.py'", 2, ""),
        ("sh -c 'A=1 torchrun t.py $A'", 2, ""),
        ("""sh -c 'torchrun t.py "$(date)"'""", 2, ""),
        ("env PATH=/opt/other/bin torchrun t.py", 2, ""),
        ("env -i torchrun t.py", 2, ""),
        ("srun --container-image=x torchrun t.py", 2, ""),
        ("uv run --with deepspeed python t.py", 2, ""),
    ],
)
def test_a_wrapped_line_that_cannot_be_translated_stays(typed, workers, told) -> None:
    given = {"script": typed, "resources": {"workers": workers}}
    document, notes = without_launcher(given, {"WORLD_SIZE": "2"}, validate=convert_spec)
    assert document == given
    assert [told in one for one in notes] == [True] * bool(told)


@pytest.mark.parametrize(
    ("typed", "env", "environ", "told"),
    [
        ("torchrun t.py", {}, {"PET_NPROC_PER_NODE": "4"}, "Followed PET_NPROC_PER_NODE=4"),
        ("torchrun t.py", {"PET_NPROC_PER_NODE": 4}, {"PET_NPROC_PER_NODE": "3"}, "Followed"),
        ("PET_NNODES=2 nice env PET_NPROC_PER_NODE=2 torchrun t.py", {}, {}, "Followed"),
        ("torchrun --nproc 4 t.py", {"PET_NPROC_PER_NODE": 3, "PET_MODULE": 0}, {}, "^$"),
        ("torchrun --nproc $N --nnodes ${M:-2} --node-rank $R t.py", {}, {"N": "2"}, "Dropped"),
        ("sh -c 'torchrun --nproc=${N} t.py'", {"N": 4}, {}, "each as: python t.py"),
        ("torchrun t.py", {"PET_NPROC_PER_NODE": 4, "PET_MODULE": "x"}, {}, "Ignored PET_MODULE:"),
        ("torchrun --nproc 4 t.py", {"PET_N_NODES": 2}, {}, "perhaps PET_NNODES"),
    ],
)
def test_variables_count_as_under_torchrun(typed, env, environ, told) -> None:
    document, notes = without_launcher({"script": typed, "env": env}, environ)
    assert document["resources"]["workers"] == 4
    assert document["script"].endswith("python t.py")
    assert re.search(told, "\n".join(notes))


def test_the_rank_of_a_node_does_not_become_that_of_each_process() -> None:
    line = "sh -c 'torchrun --nnodes 2 --nproc 2 --node-rank $RANK t.py {}'"
    assert parsed(line.format("$LORA_RANK"), {}).resources.workers == 4
    assert parsed(line.format("$RANK"), {}).script == line.format("$RANK")


def test_a_wrapped_line_may_choose_gpus_although_a_field_may_not() -> None:
    line = "env CUDA_VISIBLE_DEVICES=0 torchrun t.py"
    assert parsed(line, {"gpus_per_worker": 1}).script == line


@pytest.mark.parametrize(("value", "fields"), [("2", FOUR), ("auto", ON_ONE)])
def test_a_variable_that_cannot_be_followed_refuses_no_job(value, fields) -> None:
    environ = {"PET_NPROC_PER_NODE": value}
    document, (note,) = without_launcher({"script": "torchrun t.py", **fields}, environ)
    assert document == {"script": "python t.py", **fields}
    assert note.startswith("Ignored PET_NPROC_PER_NODE: ")


def test_the_options_of_distroml_run_become_fields() -> None:
    spec = parsed("distroml-run --nproc 2 --in-place --no-standby --on-restart=--resume t.py", {})
    assert (spec.in_place, spec.standby, spec.on_restart) == (True, False, "--resume")
