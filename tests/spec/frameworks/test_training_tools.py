"""The commands of TRL and LLaMA-Factory become one rank for each worker."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.spec import convert_spec
from distroml.spec.frameworks.launchers import without_launcher

DPO, FACTORY = "python -m trl.scripts.dpo", "python -m llamafactory.launcher"
FOUR, ON_ONE, ON_TWO = {"workers": 4}, {"workers": 4, "nodes": 1}, {"workers": 4, "nodes": 2}


def translated(script: str, **fields: Any) -> tuple[dict[str, Any], str]:
    document = {"script": script, "in_place": True} | fields
    changed, notes = without_launcher(document, validate=convert_spec)
    # The node translates what the client has translated.
    assert without_launcher(changed, validate=convert_spec)[0] == changed
    return changed, " ".join(notes)


@pytest.mark.parametrize(
    ("typed", "given", "script", "resources"),
    [
        ("trl dpo --config a.yaml --debug x", FOUR, f"{DPO} --config a.yaml --debug x", FOUR),
        ("trl dpo --beta 1 --nproc_per_node 4 --use_peft", {}, f"{DPO} --beta 1 --use_peft", ON_ONE),
        ("trl dpo --nnodes=2 --beta 1", FOUR, f"{DPO} --beta 1", ON_TWO),
        ("/v/bin/trl dpo --multi_gpu --num_processes 4", {}, f"/v/bin/{DPO}", ON_ONE),
        ("uv run trl dpo --beta 1", FOUR, f"uv run {DPO} --beta 1", FOUR),
        ("bash -c 'trl dpo --beta $B --nproc_per_node 4'", {}, f"bash -c 'exec {DPO} --beta $B'", ON_ONE),
        ("FORCE_TORCHRUN=1 llamafactory-cli train a.yaml b=1", FOUR, f"{FACTORY} a.yaml b=1", FOUR),
        ("NNODES=2 NPROC_PER_NODE=2 NODE_RANK=0 MASTER_ADDR=a lmf train a.yaml", {}, f"{FACTORY} a.yaml", ON_TWO),
    ],
)  # fmt: skip
def test_each_worker_runs_the_tools_script(typed, given, script, resources) -> None:
    document, notes = translated(typed, resources=given)
    assert (document["script"], document["resources"]) == (script, resources)
    assert f"each as: {script}" in notes


def test_ranks_get_the_variables_that_the_tool_would_give_them() -> None:
    def variables(script: str, **env: str) -> dict[str, str]:
        return translated(script, resources=FOUR, env=env)[0]["env"]

    name = "PYTORCH_CUDA_ALLOC_CONF"
    assert variables("lmf train a.yaml")[name] == "expandable_segments:True"
    assert variables("lmf train a.yaml", **{name: "own"})[name] == "own"
    assert variables("OPTIM_TORCH=0 lmf train a.yaml") == {"OPTIM_TORCH": "0"}
    assert variables("trl dpo --mixed_precision bf16") == {"ACCELERATE_MIXED_PRECISION": "bf16"}


def test_trl_is_translated_for_several_workers_also_without_in_place() -> None:
    assert translated("trl dpo", in_place=False, resources=FOUR)[0]["script"] == DPO


@pytest.mark.parametrize(
    ("typed", "fields", "note"),
    [
        ("trl dpo --nproc_per_node 4", {"in_place": False, "resources": {}}, ""),
        ("trl vllm-serve", {}, ""),
        ("trl dpo", {"env": {"PATH": "/v/bin"}}, ""),
        ("llamafactory-cli export a.yaml", {}, ""),
        ("lmf train a.yaml", {"env": {"USE_V1": 1}}, ""),
        ("lmf train a.yaml", {"in_place": False}, "With --in-place"),
        ("trl dpo --nproc_per_node 2", {}, "the command makes it 2"),
        ("trl dpo --accelerate_config zero3", {}, "--config_file of accelerate launch"),
    ],
)
def test_what_is_not_translated_runs_as_it_is_written(typed, fields, note) -> None:
    document, notes = translated(typed, **{"resources": FOUR} | fields)
    assert document["script"] == typed
    assert note in notes if note else not notes
