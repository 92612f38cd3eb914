"""Inputs and outputs of the jobs that index, verify and prepare datasets.

Such a job is a script job that a node builds from an **order**. Its work is divided into **lots**, which do not depend
on the number of ranks. A rank writes a file to the working directory for each finished lot, so a restart processes only
the remaining ones. When the job has completed, the leader combines those files into the result (``registry.results``).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.errors import InvalidSpec
from distroml.model import levels, trees
from distroml.model.datasets.dataset import DatasetVersion, Parsing
from distroml.spec import MAX_COMMAND_CHARACTERS, JobSpec, Resources
from distroml.spec.store_urls import is_for_datasets_only, is_read_only, parse_data_url

if TYPE_CHECKING:
    from distroml.model import Job

Kind = Literal["index", "verify", "prepare"]
TooLong = Literal["refuse", "drop", "truncate", "split"]

PROGRAM: Final = "python -P -m distroml.runtime.dataset_jobs"
"""The command of a dataset job. It uses the former name of ``runtime.datasets.tasks``, which nodes of every version can
run.

``-P`` prevents files of the user's code from shadowing libraries.
"""
ORDER_VARIABLE: Final = "DISTROML_DATASET_ORDER"
REFUSED_EXIT: Final = 78
"""The exit code with which a script signals that a restart would only fail again."""
RESULTS: Final = "distroml-results"
"""The subdirectory of the job's working directory that holds all its results."""
PLAN_SUFFIX: Final = ".plan"
LOT_SUFFIX: Final = ".lot"
TOTAL_BYTES: Final = "total_bytes"
TOTAL_FILES: Final = "total_files"
"""Names of the metrics that a dataset job reports."""
READ: Final = "read"
DROPPED: Final = "dropped"
LEFT_OVER: Final = "left_over"
"""Keys of ``Lot.tally``: source samples read, source samples that produced no output, and tokens that filled no sample.
"""
DOCUMENTS: Final = "documents"
TOKENS: Final = "tokens"
LEARNED: Final = "learned"
PADDING: Final = "padding"
"""Keys of ``Lot.tally`` when document boundaries are preserved: packed documents, and their total, learned and padding
tokens.
"""
EMPTY: Final = "empty"
TOO_LONG: Final = "too_long"
CUT_OFF: Final = "cut_off"
CUT_EMPTY: Final = "cut_empty"
REWRITTEN: Final = "rewritten"
"""More keys of ``Lot.tally``, in order: documents with nothing to learn, documents longer than the context, tokens
removed by truncation, documents with nothing to learn after truncation, and chats that became several documents.
"""
RESPELLED: Final = "respelled"
"""The key of ``Lot.tally`` for chats in which a known role has another name than usual, such as ``Assistant``."""
ROLE_READ_AS: Final = "role_read_as:"
UNKNOWN_ROLE: Final = "unknown_role:"
"""Prefixes of the keys of ``Lot.tally`` that count the chats with one such role, or with one unknown role."""
MAX_DEFAULT_WORKERS = 64
MAX_RESTARTS = 10
"""The maximum number of consecutive restarts in which a dataset job finishes no unit of work."""
DEFAULT_CONTEXT = 1024
KEY_CHARACTERS = 12

_Text = Annotated[str, Meta(min_length=1, max_length=255)]


class Preparation(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Options for transforming, tokenizing and packing one dataset into another."""

    code: (
        Annotated[
            str,
            Meta(
                pattern=trees.NAME_PATTERN,
                description="the code with the tokenizer and transform, as named by POST /api/code",
            ),
        ]
        | None
    ) = None
    transform: (
        Annotated[
            _Text,
            Meta(description="module:function that maps each sample to zero or more samples"),
        ]
        | None
    ) = None
    tokenizer: Annotated[_Text, Meta(description="path of a tokenizer.json in the code")] | None = (
        None
    )
    context: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=2**24,
                description="tokens predicted per sample, or the sample length with chat or isolate; null: 1024",
            ),
        ]
        | None
    ) = None
    field: (
        Annotated[
            _Text,
            Meta(
                description="the field with the text or messages; null: detected from the samples"
            ),
        ]
        | None
    ) = None
    eos: (
        Annotated[_Text, Meta(description="token that ends a document; null: the tokenizer's own")]
        | None
    ) = None
    lot_bytes: Annotated[
        int,
        Meta(ge=256, le=2**32, description="bytes of the source that a worker processes at a time"),
    ] = 32 * 2**20
    chat: (
        Annotated[
            _Text,
            Meta(
                description="samples are chats; path in the code of a tokenizer_config.json with a chat_template"
            ),
        ]
        | None
    ) = None
    chat_date: (
        Annotated[
            _Text, Meta(description="the date that the chat template uses as today: 2026-01-31")
        ]
        | None
    ) = None
    split_turns: Annotated[
        bool,
        Meta(
            description="split a chat into several documents where the template rewrites its turns"
        ),
    ] = False
    isolate: Annotated[
        bool, Meta(description="pack texts like chats: unsplit, and with document boundaries")
    ] = False
    too_long: (
        Annotated[
            TooLong,
            Meta(
                description="action for documents longer than the context; null: refuse for chats, split for texts"
            ),
        ]
        | None
    ) = None

    @property
    def keeps_borders(self) -> bool:
        """Whether packing preserves the boundaries between documents."""
        return self.isolate or self.chat is not None


class Order(Struct, frozen=True, gc=False, kw_only=True):
    """The instructions for one job that indexes, verifies or prepares a dataset."""

    kind: Kind
    project: str
    name: str
    """The name of the dataset that gets a new version or is verified."""
    url: str
    """The only location that the job opens as a store: its input or, for ``prepare``, its output."""
    parsing: Parsing = Parsing()
    source: DatasetVersion | None = None
    """The version to verify or prepare."""
    preparation: Preparation | None = None
    total_samples: int | None = None
    """The number of samples that the dataset must have, if specified."""
    shard_size: int | None = None
    shuffle: bool = True
    previous: DatasetVersion | None = None
    """For ``index``, an earlier version at the same URL, whose unchanged files are not read again."""


class Lot(Struct, frozen=True, kw_only=True):
    """The stored result of one finished lot, the unit of work of a dataset job."""

    number: int
    count: int
    """The total number of lots in the job."""
    parts: tuple[bytes, ...] = ()
    """The encoded results of scanning the lot's files."""
    plans: tuple[bytes, ...] = ()
    """``prepare``: the listing of each file that was written, encoded."""
    tally: dict[str, int] = {}
    """``prepare``: counts of samples and tokens, by keys such as ``READ`` and ``DROPPED``."""
    files: dict[str, list[str]] = {}
    """``verify``: file names under the keys ``replaced``, ``missing`` and ``new``."""


class Progress(Struct, frozen=True, kw_only=True):
    """The progress of a dataset job."""

    done_bytes: int
    total_bytes: int
    done_files: int
    """The number of processed files, estimated from ``done_bytes``."""
    total_files: int


def progress_of(metrics: Mapping[str, float | None], steps: Iterable[int]) -> Progress | None:
    """Compute a dataset job's progress from its newest metrics and its ranks' steps, which count bytes.

    Return None until the job has listed its files.
    """
    total_bytes, total_files = (int(metrics.get(name) or 0) for name in (TOTAL_BYTES, TOTAL_FILES))
    if not total_bytes:
        return None
    done_bytes = min(sum(steps), total_bytes)
    return Progress(
        done_bytes=done_bytes,
        total_bytes=total_bytes,
        done_files=total_files * done_bytes // total_bytes,
        total_files=total_files,
    )


def verification(source: DatasetVersion) -> Order:
    """Return the instructions for a job that verifies the files of ``source``."""
    return Order(
        kind="verify", project=source.project, name=source.name, url=source.url, source=source
    )


def preparing(source: DatasetVersion, name: str, how: Preparation, to: str | None) -> Order:
    """Return the instructions for a job that prepares the dataset ``name`` from ``source``.

    Args:
        how: the options for transforming, tokenizing and packing.
        to: the output URL, or None for a directory below the source.

    Raises:
        InvalidSpec: an option is missing, invalid or without effect, or the output location is read-only.
    """
    _check(how)
    if to is None and is_for_datasets_only(source.url):
        raise InvalidSpec(
            f"Nothing is written below {source.url}. Give --to a directory that all nodes share, or a bucket of yours.",
            field="to",
        )
    if to is not None and is_read_only(parse_data_url(to, "to")):
        raise InvalidSpec(
            f"to: {to} can only be read. Name a directory that all nodes share, or a bucket of yours.",
            field="to",
        )
    return Order(
        kind="prepare",
        project=source.project,
        name=name,
        url=to or _below(source, f".distroml/prepared/{name}-{key_of(source, how)}"),
        source=source,
        preparation=how,
        shuffle=source.shuffle,
    )


def key_of(source: DatasetVersion, how: Preparation) -> str:
    """Return a short hash of the source and options. Preparations with the same key write identical bytes."""
    known = [source.digest, levels.sparing_preparation(how)]
    return blake3(msgspec.json.encode(known)).hexdigest()[:KEY_CHARACTERS]


def _below(source: DatasetVersion, path: str) -> str:
    place, mark, options = source.url.partition("?")
    parent, _, last = place.rstrip("/").rpartition("/")
    is_a_file = source.extent.files == 1 and "." in last and not parent.endswith(":/")
    return f"{parent if is_a_file else place.rstrip('/')}/{path}{mark}{options}"


def _check(how: Preparation) -> None:
    if how.tokenizer is None:
        _refuse_set(how, ("context", "field", "eos", "chat", "isolate"), "without a tokenizer")
    elif problem := trees.path_problem(how.tokenizer):
        raise InvalidSpec(f"tokenizer is a path in the code, and {problem}.", field="tokenizer")
    elif how.code is None:
        raise InvalidSpec("tokenizer is a file in the code, and there is no code.", field="code")
    _check_packing(how)
    if how.transform is not None:
        module, _, function = how.transform.partition(":")
        if not all(part.isidentifier() for part in (*module.split("."), *function.split("."))):
            raise InvalidSpec(
                f"transform must be module:function, such as cleaning:keep_long; it is {how.transform!r}.",
                field="transform",
            )


def _check_packing(how: Preparation) -> None:
    if how.chat is None:
        _refuse_set(how, ("chat_date", "split_turns"), "without chat")
    elif problem := trees.path_problem(how.chat):
        raise InvalidSpec(f"chat is a path in the code, and {problem}.", field="chat")
    elif how.too_long == "split":
        raise InvalidSpec(
            "A chat is not split by length: answers would lose their questions. too_long can be refuse, drop or truncate.",
            field="too_long",
        )
    else:
        _refuse_set(how, ("eos",), "with chat, where the template ends each turn")
    if not how.keeps_borders:
        _refuse_set(how, ("too_long",), "without chat or isolate")
    elif how.context == 1:
        raise InvalidSpec(
            "context must be at least 2: the first token of a document is not predicted.",
            field="context",
        )


def _refuse_set(how: Preparation, names: Iterable[str], when: str) -> None:
    for name in names:
        if getattr(how, name):
            raise InvalidSpec(f"{name} has no effect {when}.", field=name)


def spec_of(order: Order, *, hosts: int, workers: int | None = None) -> JobSpec:
    """Return the specification of the dataset job that executes ``order``.

    The job is elastic and can start with one worker.

    Args:
        hosts: the number of nodes that have slots.
        workers: the number of workers; by default one per host, up to ``MAX_DEFAULT_WORKERS``.

    Raises:
        InvalidSpec: the encoded order exceeds ``MAX_COMMAND_CHARACTERS``.
    """
    # Workers of an older version refuse options that they do not know, even unset ones.
    if order.preparation is not None:
        order = replace(order, preparation=levels.sparing_preparation(order.preparation))
    text = msgspec.json.encode(
        replace(order, parsing=levels.sparing_parsing(order.parsing))
    ).decode()
    if len(text) > MAX_COMMAND_CHARACTERS:
        raise InvalidSpec(
            f"The place and the patterns have more than {MAX_COMMAND_CHARACTERS:,} characters together; use fewer patterns.",
            field="parsing",
        )
    workers = workers or max(1, min(hosts, MAX_DEFAULT_WORKERS))
    return JobSpec(
        name=f"{order.kind}-{order.name}"[:63].rstrip("._-"),
        project=order.project,
        script=f"{PROGRAM} {order.kind}",
        env={ORDER_VARIABLE: text, "PYTHONHASHSEED": "0"},  # or sets would differ in their order
        code=order.preparation.code if order.preparation else None,
        keep=(f"/{RESULTS}/", "!*.tmp"),
        standby=False,
        max_restarts=MAX_RESTARTS,
        resources=Resources(workers=workers, min_workers=1, nodes=workers),
    )


def is_dataset_job(spec: JobSpec) -> bool:
    """Return whether a job runs the program that indexes, verifies and prepares datasets.

    Any user can submit such a script, so this must not be used to grant permissions.
    """
    return (spec.script or "").startswith(PROGRAM)


def failure_of(job: Job) -> str:
    """Return why a dataset job did not complete: its program's own error message, or else the job's reason."""
    cause = job.incidents[-1].cause if job.incidents else None
    if cause is not None and cause.exit_code == REFUSED_EXIT and cause.error:
        return cause.error
    return f"Its job is {job.outcome}: {job.reason}"
