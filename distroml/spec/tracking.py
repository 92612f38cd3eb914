"""The settings of a job's experiment trackers, and the progress of exporting to them."""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Annotated, Final
from urllib.parse import urlsplit

from msgspec import Meta, Struct
from msgspec.structs import asdict

from distroml.errors import InvalidSpec

MAX_STREAMS: Final = 8192
"""The maximum number of metric streams per job whose position is recorded. A job's history retains no more."""

_URL = Meta(max_length=512)
_SECRET = Meta(max_length=255)
_WANDB_NAME = Meta(max_length=128)
_PATH_PART = r"[^/\\#?%:.][^/\\#?%:]*", "a name without / \\ # ? % : or a leading dot"
_RULES: Final = {
    # Upper case only, so that a key which is pasted here by mistake is refused.
    "secret": (r"[A-Z_][A-Z0-9_]*", "the upper-case name of a secret of the nodes, not its value"),
    "username": (r"[^:]*", "a name without ':'"),
    "project": _PATH_PART,
    "entity": _PATH_PART,
}


class Mlflow(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """A run on an MLflow tracking server."""

    url: Annotated[
        str, _URL, Meta(description="URL of the tracking server, such as http://127.0.0.1:5000")
    ]
    experiment: Annotated[
        str,
        Meta(
            max_length=250,
            description="experiment name, created if it is missing; default: the job's project",
        ),
    ] = ""
    secret: (
        Annotated[
            str,
            _SECRET,
            Meta(description="upper-case name of the secret that holds a token or a password"),
        ]
        | None
    ) = None
    username: Annotated[
        str, Meta(max_length=255, description="user name, if the secret holds a password")
    ] = ""


class Wandb(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """A run in Weights & Biases."""

    project: Annotated[str, _WANDB_NAME, Meta(description="the W&B project of the run")]
    entity: (
        Annotated[
            str, _WANDB_NAME, Meta(description="a team or user; default: the API key's entity")
        ]
        | None
    ) = None
    url: Annotated[str, _URL, Meta(description="URL of the W&B API")] = "https://api.wandb.ai"
    secret: Annotated[
        str, _SECRET, Meta(description="upper-case name of the secret that holds the API key")
    ] = "WANDB_API_KEY"


class Tensorboard(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """An event file for TensorBoard."""

    directory: Annotated[
        str,
        Meta(
            max_length=1024,
            description="absolute path that all voters share; the run gets a directory in it",
        ),
    ]


Target = Mlflow | Wandb | Tensorboard


class Tracking(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Experiment trackers that get the job's parameters, tags, metrics and final status."""

    mlflow: Mlflow | None = None
    wandb: Wandb | None = None
    tensorboard: Tensorboard | None = None


class TrackerStatus(StrEnum):
    """The status of exporting a job to an experiment tracker."""

    PENDING = "PENDING"
    FOLLOWING = "FOLLOWING"
    RETRYING = "RETRYING"
    FINISHED = "FINISHED"
    ABANDONED = "ABANDONED"

    @property
    def is_terminal(self) -> bool:
        return self in (TrackerStatus.FINISHED, TrackerStatus.ABANDONED)


class RecordRange(Struct, frozen=True, gc=False, order=True, array_like=True):
    """The metric records of one rank from ``first`` to before ``end``."""

    generation: int
    rank: int
    first: int
    end: int


class Progress(Struct, frozen=True, gc=False, kw_only=True):
    """The replicated progress of exporting a job to one experiment tracker."""

    revision: int = 0
    """The number of changes so far. A change based on an older revision is rejected, which fences a former leader."""
    status: TrackerStatus = TrackerStatus.PENDING
    run: str = ""
    """The tracker's name for the run; empty until it is made."""
    link: str = ""
    sent: tuple[RecordRange, ...] = ()
    """The records that the tracker has confirmed, as one range per stream."""
    batch: tuple[RecordRange, ...] = ()
    """The records to send next. They are resent until the tracker confirms them."""
    offset: int = 0
    """Where the batch belongs in the tracker's file."""
    step: int | None = None
    """The highest step that the tracker has confirmed."""
    incomplete: bool = False
    """The cluster had lost some records before they could be sent."""
    error: str = ""
    error_at: float | None = None


def targets_of(tracking: Tracking | None) -> dict[str, Target]:
    """Return the configured trackers by name."""
    return {name: target for name, target in asdict(tracking).items() if target} if tracking else {}


def joined(
    sent: tuple[RecordRange, ...], batch: tuple[RecordRange, ...]
) -> tuple[RecordRange, ...]:
    """Return the ranges ``sent`` extended by ``batch``, with one range per stream."""
    ends = {(records.generation, records.rank): records.end for records in sent + batch}
    return tuple(RecordRange(*stream, 0, ends[stream]) for stream in sorted(ends)[-MAX_STREAMS:])


def check_tracking(tracking: Tracking | None) -> None:
    """Raise ``InvalidSpec`` for invalid tracker settings. Errors never include the value, which may hold a password."""
    for name, target in targets_of(tracking).items():
        for part, (pattern, rule) in _RULES.items():
            value, field = getattr(target, part, None), f"tracking.{name}.{part}"
            if value is not None and not re.fullmatch(pattern, value):
                raise InvalidSpec(f"{field} must be {rule}.", field=field)
        if isinstance(target, Tensorboard):
            _check_directory(target.directory, f"tracking.{name}.directory")
        else:
            _check_url(target.url, f"tracking.{name}")
        if isinstance(target, Mlflow) and target.username and not target.secret:
            raise InvalidSpec(
                "tracking.mlflow.secret must name the secret that holds the password of username.",
                field="tracking.mlflow.secret",
            )


def _check_directory(path: str, field: str) -> None:
    if not path.startswith("/") or ".." in path.split("/") or not path.isprintable():
        raise InvalidSpec(
            f"{field} must be an absolute path on the nodes without '..', such as /mnt/tensorboard.",
            field=field,
        )


def _check_url(text: str, parent: str) -> None:
    field = f"{parent}.url"
    try:
        url = urlsplit(text)
        is_valid = url.scheme in ("http", "https") and url.hostname and url.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not text.isprintable() or " " in text:
        raise InvalidSpec(f"{field} must be the http:// or https:// URL of a server.", field=field)
    if "@" in url.netloc or "?" in text or "#" in text:
        raise InvalidSpec(
            f"{field} must have no user, password, '?' or '#': it is replicated and shown. Give credentials to the "
            f"nodes as a secret, and its name in {parent}.secret.",
            field=field,
        )
