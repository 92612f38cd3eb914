"""``distroml.submit``: submitting a script or a function as a job."""

from __future__ import annotations

import contextlib
import inspect
import numbers
import os
import secrets
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, TypedDict, TypeVar, Unpack, cast, overload

from distroml.client.asynchronous import Json
from distroml.client.blocking import run_on
from distroml.client.calls.experiments import TagsLike
from distroml.client.code.package import Package, pack
from distroml.client.submission import (
    Submission,
    job_name,
    prepare,
    with_nodes,
    with_shorthands_expanded,
    words_of,
)
from distroml.common.text.printable import printable
from distroml.common.text.suggestions import meant
from distroml.errors import InvalidSpec, NotBuilt
from distroml.sdk.jobs import call, functions
from distroml.sdk.jobs.connections import client_for
from distroml.sdk.jobs.job import Job
from distroml.spec.labels import MAX_NAME_CHARACTERS, MAX_PARAMS, MAX_VALUE_CHARACTERS

if TYPE_CHECKING:
    from distroml.client import types

_Result = TypeVar("_Result")

Script = str | os.PathLike[str]
"""A file such as ``train.py``, or a command such as ``torchrun --nproc-per-node 4 train.py``."""
_FUNCTION_FIRST = frozenset(
    {
        "project",
        "tags",
        "notes",
        "group",
        "webhook",
        "tracking",
        "after",
        "hang_limit_s",
        "gpus_per_worker",
        "gpu_model",
        "in_place",
        "topology",
        "backfill",
        "python",
        "image",
        "mounts",
    }
)
"""Job options that are passed to the function instead if it accepts them, as they were before these options existed."""


class Options(TypedDict, total=False):
    """A job's options. Those without a description are the fields of a job specification."""

    workers: int
    min_workers: int
    nodes: int
    """The number of nodes to spread over. With 1, all workers run on one node, even after a failure."""
    gpus_per_worker: int
    gpu_model: str
    name: str
    code: str | os.PathLike[str] | None
    """The directory to upload, by default the current one. None uploads no files."""
    env: Mapping[str, str | int | float]
    secrets: Sequence[str]
    environment: str | os.PathLike[str]
    python: str | os.PathLike[str]
    image: str
    mounts: Sequence[str]
    on_restart: str | Sequence[str]
    keep: Sequence[str]
    standby: bool
    in_place: bool
    topology: Mapping[str, str | bool]
    """Placement by topology, such as ``{"pack": "rack", "required": True}``."""
    max_restarts: int
    time_limit_s: int
    backfill: bool
    hang_limit_s: float
    after: Job[Any] | str
    """The job that must complete first and whose files this job inherits: a ``Job``, id, id prefix or name."""
    priority: int
    project: str
    """The job's project. Defaults to ``DISTROML_PROJECT``."""
    tags: TagsLike
    notes: str
    group: str
    webhook: str
    tracking: Mapping[str, Mapping[str, str]]
    url: str | Sequence[str]
    """The cluster's nodes. Defaults to ``DISTROML_URL``."""
    quiet: bool
    """Whether to suppress messages, such as those about files excluded from the upload."""


@overload
def submit(
    target: Script, /, *args: object, **options: Unpack[Options]
) -> Job[dict[str, float]]: ...
@overload
def submit(target: Callable[..., _Result], /, *args: Any, **options: Any) -> Job[_Result]: ...
def submit(target: Script | Callable[..., Any], /, *args: Any, **options: Any) -> Job[Any]:
    """Submit a job that runs a script or function on each worker, as torchrun would, and return its ``Job``.

    The current directory is uploaded as the job's code.

    >>> job = distroml.submit("train.py", "--lr", 0.1, workers=4)
    >>> job = distroml.submit(train, lr=0.1, workers=4)
    >>> job.result()

    Args:
        target: a file, a command, or a function, which may be defined in a notebook.
        args: arguments of the script or function.
        options: workers, min_workers, nodes, name, code, env, secrets, environment, on_restart, keep, standby,
            max_restarts, time_limit_s, priority, url and quiet configure the job. So do project, tags, notes, group,
            webhook, tracking, after, hang_limit_s, gpus_per_worker, gpu_model, in_place, python, image, mounts,
            topology and backfill, unless the function accepts them. All other keywords are passed to the function.

    Raises:
        InvalidSpec: the job is invalid and was not submitted.
        Unavailable: no node responded.
    """
    return Template(target, args, options).submit({})


class Template:
    """A script or function whose code is packaged once and can be submitted repeatedly, as in a sweep.

    Args:
        base: default specification fields, which the options override.
    """

    def __init__(
        self,
        target: Script | Callable[..., Any],
        args: Sequence[Any],
        keywords: Mapping[str, Any],
        base: Json | None = None,
    ) -> None:
        known = Options.__annotations__.keys() - _taken_by(target, args)
        options = cast(Options, {name: keywords[name] for name in keywords if name in known})
        self._kwargs = {name: keywords[name] for name in keywords if name not in known}
        self._target, self._args = target, args
        self._client = client_for(options.pop("url", None))
        self._quiet = options.pop("quiet", False)
        self._has_submitted = False
        if callable(target):
            self._prepared = _of_function(target, described(options, base or {}))
            _check_no_clash(target, args, [name for name in keywords if name in known])
        else:
            check_no_keywords(self._kwargs)
            script = {"script": command_words(target, args)}
            self._prepared = prepare(described(options, base or {}) | script)
        document = self._prepared.document
        self.group: str = document.get(
            "group", f"{job_name(document['name'])}-{secrets.token_hex(3)}"
        )
        """The group of a sweep's jobs, or empty if the cluster does not support groups yet."""
        for note in self._prepared.notes:
            self.tell(note)

    def tell(self, text: str) -> None:
        if not self._quiet:
            print(printable(text), file=sys.stderr)

    def submit(self, params: Mapping[str, Any], number: int | None = None) -> Job[Any]:
        """Submit one job with the parameters ``params``, and return its handle.

        A function receives the parameters as keywords, and a script as ``--name=value``. ``number`` is the index of a
        sweep's trial, which is appended to the job's name.
        """
        document, package = dict(self._prepared.document), self._prepared.package
        implied: Json = {}
        if number is not None:
            implied["group"] = self.group
            document["name"] = f"{job_name(document['name'])}-{number}"
        if callable(self._target):
            implied["params"] = _recorded(self._kwargs, params)
            # Secrets can be masked in an error's text, but not in its pickle.
            package = functions.with_call(
                package or Package(),
                self._target,
                self._args,
                {**self._kwargs, **params},
                keep_errors=not document.get("secrets"),
            )
        elif params:
            document["script"] += " " + shlex.join(
                f"--{name}={value}" for name, value in params.items()
            )
        job = self._send(
            document, package, {name: value for name, value in implied.items() if value}
        )
        if number is None:
            for note in self._prepared.notes_on(job):
                self.tell(note)
        if not self._quiet and not self._has_submitted:
            for note in run_on(self._client, self._prepared.notes_on_gpus):
                self.tell(note)
        self._has_submitted = True
        return Job(job["job_id"], url=self._client.urls)

    def _send(self, document: Json, package: Package | None, implied: Json) -> types.JobView:
        """Submit a job with the automatically added ``implied`` fields.

        If an older cluster rejects one of those fields, submit again without them.
        """
        try:
            return run_on(self._client, Submission(implied | document, package).send)
        except (InvalidSpec, NotBuilt) as error:
            if error.field not in implied.keys() - document.keys():
                raise
        self.group = ""
        return run_on(self._client, Submission(document, package).send)


def _taken_by(target: object, args: Sequence[Any]) -> set[str]:
    """Return the names in ``_FUNCTION_FIRST`` that ``target`` accepts as keyword arguments."""
    taken = set()
    for name in _FUNCTION_FIRST:
        with contextlib.suppress(TypeError, ValueError):
            inspect.signature(cast(Any, target), follow_wrapped=False).bind_partial(
                *args, **{name: None}
            )
            taken.add(name)
    return taken


def _recorded(keywords: Mapping[str, Any], swept: Mapping[str, Any]) -> Json:
    """Return the parameters to record for a function's run: swept values and numeric keywords.

    Other keywords are omitted because they could be credentials.
    """
    params = {
        name: value for name, value in keywords.items() if isinstance(value, numbers.Real)
    } | dict(swept)
    return {name[:MAX_NAME_CHARACTERS]: _param(params[name]) for name in list(params)[-MAX_PARAMS:]}


def _param(value: object) -> bool | int | float | str:
    if isinstance(value, bool):
        return value
    if isinstance(value, numbers.Real):
        number = int(value) if isinstance(value, numbers.Integral) else float(value)
        if abs(number) < 2**63:  # false for NaN
            return number
    return str(getattr(value, "__name__", value))[:MAX_VALUE_CHARACTERS]


def described(options: Mapping[str, Any], base: Json) -> Json:
    """Return the specification document that results from applying ``submit`` options to ``base``."""
    document: Json = {
        name: os.fspath(value) if isinstance(value, os.PathLike) else value
        for name, value in options.items()
        if value is not None or name == "code"
    }
    if isinstance(document.get("after"), Job):
        document["after"] = document["after"].id
    resources = base.get("resources", {}) | {
        name: document.pop(name)
        for name in ("workers", "min_workers", "gpus_per_worker", "gpu_model")
        if name in document
    }
    if "nodes" in document:
        resources = with_nodes(resources, document.pop("nodes"))
    document = with_shorthands_expanded(document)
    for name in ("env", "tags", "tracking"):
        if name in base and isinstance(document.get(name), Mapping):
            document[name] = {**base[name], **document[name]}
    return base | document | {"resources": resources}


def command_words(script: object, args: Sequence[object]) -> list[str]:
    """Return the argument list that runs a script file or command with ``args``."""
    if not isinstance(script, str | os.PathLike):
        raise InvalidSpec(
            f"Submit a script such as 'train.py', or a function without calling it; not a {type(script).__name__}."
        )
    words = words_of(script) if isinstance(script, str) else [os.fspath(script)]
    python = ["python"] if words and words[0].endswith(".py") and words[0][0] != "-" else []
    arguments = (
        argument.as_posix() if isinstance(argument, PurePath) else str(argument)
        for argument in args
    )
    return [*python, *words, *arguments]


def _of_function(function: Callable[..., Any], document: Json) -> Submission:
    if document.get("on_restart"):
        raise InvalidSpec(
            "on_restart is for scripts. A function is called again as before, and finds the files that it has saved.",
            field="on_restart",
        )
    if (keep := document.get("keep")) is not None:
        outcome = f"/{call.DIRECTORY}/**"
        document["keep"] = [*(pattern for pattern in keep if pattern != outcome), outcome]
    directory = document.get("code", ".")
    package = Package() if directory is None else pack(directory)
    named = {"name": job_name(functions.name_of(function)), "script": functions.COMMAND}
    prepared = prepare(
        named | document | {"code": str(package.root)}, package=functions.with_script(package)
    )
    assert prepared.package is not None
    # Exclude DistroML's wrapper script from the file count shown to the user.
    with_script = prepared.package.notes()
    on_paths = [note for note in prepared.notes if note not in with_script]
    notes = [] if directory is None else on_paths + package.notes()
    return Submission(prepared.document, prepared.package, notes)


def _check_no_clash(
    function: Callable[..., Any], args: Sequence[Any], options: Sequence[str]
) -> None:
    """Reject an option like ``workers=4`` that could also be meant for an unbound parameter of the
    function."""
    if not inspect.isfunction(function):
        return
    for name in list(inspect.signature(function).parameters)[len(args) :]:
        if name in options:
            raise InvalidSpec(
                f"{name} is both an option of the job and a parameter of {function.__name__}. Give the function its own with "
                f"functools.partial({function.__name__}, {name}=...)."
            )


def check_no_keywords(keywords: Mapping[str, Any]) -> None:
    if name := next(iter(keywords), None):
        raise InvalidSpec(
            f"A job has no option {name!r}{meant(name, Options.__annotations__)}. Arguments of a script follow its name: "
            f"'--{name}', {keywords[name]!r}."
        )
