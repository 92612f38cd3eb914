"""Extraction of a run's parameters, under flat names, from its specification or its script's arguments."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Any

from msgspec import to_builtins
from msgspec.structs import asdict

from distroml.common.lru import Recent
from distroml.model import Job
from distroml.model.datasets.dataset import PinnedDataset
from distroml.spec import MODEL_OPTIONS, JobSpec
from distroml.spec.checks import dataset_options_of
from distroml.spec.datasets import Mix, dataset_text
from distroml.spec.frameworks.python_command import python_command

Value = bool | int | float | str

MAX_WORDS = 512
"""The maximum number of words of a command that are parsed."""
MAX_KNOWN_BYTES = 64 * 1024 * 1024
"""The size limit of the parameter cache, enough for 20,000 jobs with 35 parameters each."""

_BYTES_PER_PARAM = 90
_known = Recent[tuple[str, int, float, int], dict[str, Value]](MAX_KNOWN_BYTES)

_INTEGER = re.compile(r"[-+]?[0-9]+")
_DECIMAL = re.compile(r"[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]+)?")
_MAX_DIGITS = 19
_OPTION = re.compile(r"--?([A-Za-z_][\w./-]*)(?:=(.*))?", re.DOTALL)
_ASSIGNMENT = re.compile(r"\+{0,2}([A-Za-z_][\w./-]*)=(.*)", re.DOTALL)
"""The pattern of a Hydra-style override, such as ``optimizer.lr=0.1``."""
_QUOTING = re.compile(r"""['"\\]""")
_QUOTED = re.compile(r"""(?:'[^']*'|"[^"]*")""")
_WORD = re.compile(r"""(?:[^ \t\r\n'"]++|'[^']*+'|"[^"]*+")++""")
_SWITCHES = {"true": True, "false": False}


def params_of_job(job: Job) -> Mapping[str, Value]:
    """Return a job's parameters, cached because each search reads those of every job and dashboards poll."""
    key = (job.run_id, job.submit_index, job.created_at, len(job.datasets))
    params = _known.get(key)
    if params is None:
        params = params_of(job.spec, job.datasets)
        string_chars = sum([len(value) for value in params.values() if type(value) is str])
        _known.put(key, params, _BYTES_PER_PARAM * len(params) + string_chars)
    return params


def params_of(spec: JobSpec, datasets: Sequence[PinnedDataset] = ()) -> dict[str, Value]:
    """Return a run's parameters as a flat dictionary.

    Defaults are included, so that runs which omit a setting can be compared with runs which set it.

    Args:
        datasets: the dataset versions that the job has pinned. A name may mean another version in another run.
    """
    params = _of_script(spec.script) if spec.script else _of_adapter(spec)
    if datasets:
        weights = {pinned.dataset.reference: pinned.weight for pinned in datasets}
        params["dataset"] = dataset_text(Mix(weights) if len(weights) > 1 else next(iter(weights)))
    params |= {name.replace("-", "_"): value for name, value in spec.params.items()}
    params |= {f"env.{name}": typed(str(value)) for name, value in spec.env.items()}
    # Many scripts have a --workers of their own, for loading data.
    params["resources.workers" if "workers" in params else "workers"] = spec.resources.workers
    return params


def typed(text: str) -> Value:
    """Parse a string as an integer, finite float or boolean, or else return it unchanged."""
    if _INTEGER.fullmatch(text):
        return int(text) if len(text) <= _MAX_DIGITS else text
    if _DECIMAL.fullmatch(text) and math.isfinite(number := float(text)):
        return number
    return _SWITCHES.get(text.lower(), text)


def _of_adapter(spec: JobSpec) -> dict[str, Value]:
    params: dict[str, Any] = {"entrypoint": spec.entrypoint}
    for part, name, explicit, known in (
        ("model", spec.model, spec.model_options, MODEL_OPTIONS.get(spec.model, {})),
        ("dataset", dataset_text(spec.dataset), spec.dataset_options, dataset_options_of(spec)),
    ):
        options = explicit
        if spec.huggingface is not None:
            params[part] = spec.huggingface.model if part == "model" else name
        elif spec.entrypoint is None:
            params[part] = name
            options = {
                option: definition.default for option, definition in known.items()
            } | explicit
        params |= {f"{part}_options.{option}": value for option, value in options.items()}
    params |= asdict(spec.hyperparameters) | asdict(spec.distributed)
    params |= {"steps": spec.steps, "seed": spec.seed, "precision": spec.precision}
    if spec.huggingface is not None:
        params |= _flat("huggingface", to_builtins(spec.huggingface))
    for part in ("init_from", "early_stopping"):
        if (fields := getattr(spec, part)) is not None:
            params |= {f"{part}.{name}": value for name, value in asdict(fields).items()}
    return {name: value for name, value in params.items() if value is not None}


def _flat(path: str, value: Any) -> dict[str, Any]:
    if isinstance(value, dict):
        return {
            leaf_path: leaf
            for name, part in value.items()
            for leaf_path, leaf in _flat(f"{path}.{name}", part).items()
        }
    if isinstance(value, list | tuple):
        value = ",".join(map(str, value))
    return {} if value == "" else {path: value}


def _of_script(command: str) -> dict[str, Value]:
    """Parse the options of a script's command into parameters. The ``script`` parameter holds the rest."""
    words = _words(command)[:MAX_WORDS]
    python = python_command(words)
    index = len(words) - len(python.words) + 1 if python else 1
    params: dict[str, Value] = {}
    rest = words[:index]
    while index < len(words):
        word, index = words[index], index + 1
        match = _OPTION.fullmatch(word) or _ASSIGNMENT.fullmatch(word)
        if match is None:
            rest.append(word)
            continue
        name, text = match.groups()
        if text is None:
            values = _values(words[index:])
            text, index = " ".join(values) if values else "true", index + len(values)
        params[name.replace("-", "_")] = typed(text)
    return {"script": " ".join(rest), **params}


def _values(following: Sequence[str]) -> Sequence[str]:
    """Return the words that form an option's value: consecutive numbers, one other word, or none for a flag."""
    if not following or following[0] == "--" or _OPTION.fullmatch(following[0]):
        return ()
    return list(takewhile(_DECIMAL.fullmatch, following)) or following[:1]


def _words(command: str) -> list[str]:
    if not _QUOTING.search(command):
        return command.split()  # shlex takes a hundred times as long, for each of thousands of runs
    if "\\" not in command:
        words = _WORD.findall(command)
        return [
            _QUOTED.sub(_inside, word) if "'" in word or '"' in word else word for word in words
        ]
    return shlex.split(re.sub(r"(?<=\s)\\\r?\n", "", command))


def _inside(quoted: re.Match[str]) -> str:
    return quoted[0][1:-1]
