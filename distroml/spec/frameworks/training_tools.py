"""Recognizes the commands of training tools that start a launcher themselves, such as ``trl dpo``.

On each worker, such a command would start a rank for every visible GPU. It is therefore rewritten as the equivalent
launcher or Python command, which ``launchers`` then translates.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from distroml.spec.frameworks.launcher_tables import launcher_of
from distroml.spec.frameworks.wrappers import Wrapped

TRL_SCRIPTS: Final = frozenset({"distillation", "dpo", "grpo", "kto", "reward", "rloo", "sft"})
_LLAMA_FACTORY_OPTIONS: Final = {
    "NNODES": "--nnodes",
    "NPROC_PER_NODE": "--nproc-per-node",
}
"""The variables from which LLaMA-Factory makes options of torchrun."""
_LLAMA_FACTORY_DEFAULTS: Final = {
    "PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True",
    "TORCH_NCCL_AVOID_RECORD_STREAMS": "1",
}
"""The variables that LLaMA-Factory sets for its ranks, unless OPTIM_TORCH is off."""


class Tool(NamedTuple):
    """A training tool's command, and an equivalent command that bypasses the tool's own launcher."""

    name: str
    line: Wrapped
    """The equivalent command. It starts with a launcher if the original has launcher options, and otherwise with
    Python.
    """
    can_be_rank: bool = False
    """Whether the command as it is written also works as one rank, if it sees at most one GPU."""


def tool_of(wrapped: Wrapped, variables: Mapping[str, str]) -> Tool | None:
    """Return the tool that a command trains with, or None. ``variables`` are those that the command would see."""
    if len(wrapped.command) < 2 or "PATH" in variables:  # it may lead to another Python's tool
        return None
    path, action = wrapped.command[:2]
    program = path.rpartition("/")[2]
    folder, name = path.removesuffix(program), f"{program} {action}"
    if program == "trl" and action in TRL_SCRIPTS:
        return Tool(name, _trl_line(wrapped, folder))
    if name in ("llamafactory-cli train", "lmf train") and not _is_on(variables.get("USE_V1", "")):
        return Tool(name, _llama_factory_line(wrapped, folder, variables), can_be_rank=True)
    return None


def _trl_line(wrapped: Wrapped, folder: str) -> Wrapped:
    """Rewrite a ``trl`` command as an explicit Python, torchrun or Accelerate command.

    TRL accepts launcher options among the script's own, so they are moved before the script.
    """
    _, script, *arguments = wrapped.command
    of_torchrun, of_accelerate = _long_options("torchrun"), _long_options("accelerate", "launch")
    takes_value = of_torchrun | of_accelerate | {"--accelerate-config": True}
    del takes_value["--debug"]  # the script has it too, and comes first
    moved: set[int] = set()
    names = set()
    for at, word in enumerate(arguments):
        if (name := word.partition("=")[0].replace("_", "-")) in takes_value:
            names.add(name)
            moved |= {at, at + 1} if takes_value[name] and "=" not in word else {at}
    if not names:
        start = [f"{folder}python"]
    elif names <= of_torchrun.keys():
        start = [f"{folder}torchrun", "--nproc-per-node=auto"]
    else:
        start = [f"{folder}accelerate", "launch"]
    start += [word for at, word in enumerate(arguments) if at in moved]
    start = ["--config_file" if word == "--accelerate_config" else word for word in start]

    def kept(words: list[str]) -> list[str]:
        return [word for at, word in enumerate(words) if at not in moved]

    return replace(
        wrapped,
        command=[*start, "-m", f"trl.scripts.{script}", *kept(arguments)],
        sources=kept(wrapped.sources[len(wrapped.sources) - len(arguments) :]),
    )


def _llama_factory_line(wrapped: Wrapped, folder: str, variables: Mapping[str, str]) -> Wrapped:
    options = [
        f"{option}={variables[name]}"
        for name, option in _LLAMA_FACTORY_OPTIONS.items()
        if name in variables
    ]
    start = [f"{folder}torchrun", "--nproc-per-node=auto"] if options else [f"{folder}python"]
    defaults = _LLAMA_FACTORY_DEFAULTS if _is_on(variables.get("OPTIM_TORCH", "1")) else {}
    return replace(
        wrapped,
        command=[*start, *options, "-m", "llamafactory.launcher", *wrapped.command[2:]],
        variables=wrapped.variables
        | {name: value for name, value in defaults.items() if name not in variables},
    )


def _long_options(*command: str) -> dict[str, bool]:
    """Return a launcher's options that begin with two dashes, each with whether it takes a value."""
    found = launcher_of(list(command))
    assert found is not None
    options = found[0].options
    return {name: options[name].takes_value for name in options if name.startswith("--")}


def _is_on(value: str) -> bool:
    """Return whether LLaMA-Factory would treat an environment variable's value as true."""
    return value.lower() in ("true", "y", "1")
