"""``distroml dataset``: register, inspect, verify and derive datasets."""

from __future__ import annotations

import csv
import secrets
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Literal

from cyclopts import Parameter

from distroml.cli.commands.datasets import text
from distroml.cli.commands.datasets.samples import print_samples
from distroml.cli.commands.datasets.tasks import run_task
from distroml.cli.context import Ctx, local_time, print_json, print_table, with_subcommands
from distroml.cli.lookup import find_job
from distroml.cli.selectors import Project, Repeated, Switch, chosen_project
from distroml.cli.terminal import note
from distroml.client import AsyncClient, Json
from distroml.client.calls.datasets import RUNNING
from distroml.common.text.quantities import parse_size
from distroml.common.text.sizes import size
from distroml.errors import InvalidRequest
from distroml.model.datasets.dataset import (
    Escape,
    FormatName,
    MissingShards,
    Orient,
    Partitions,
    Quote,
    SampleBy,
)
from distroml.model.datasets.task_jobs import TooLong

if TYPE_CHECKING:
    from distroml.client import types

dataset = with_subcommands("dataset")

Reference = Annotated[
    str, Parameter(name="DATASET", help="dataset version such as wiki@3, or wiki for the newest")
]
Workers = Annotated[
    int | None, Parameter(help="number of workers for the job; default: one per node")
]
NoWait = Annotated[Switch, Parameter(help="return once the job is submitted")]


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class Reading:
    """Options that control how the files of a dataset are parsed.

    Args:
        format: file format; default: detected from the files, like all of the following.
        include: only these files, as a .gitignore-style pattern; may be repeated.
        exclude: skip these files; may be repeated.
        on_error: how to handle a malformed line: fail the registration (refuse, the default), or skip it.
        encoding: text encoding, such as utf-16 or latin-1.
        delimiter: CSV delimiter: one character, or 'tab'.
        decimal: decimal separator in CSV.
        header_line: line number of the CSV header, from 1; 0: no header.
        quote: CSV quote character; none: quotes are ordinary characters.
        escape: which CSV values use backslash escapes: quoted (Spark), all (MySQL, PostgreSQL) or none.
        orient: layout of a JSON file: one sample per line, or an orient of pandas' to_json.
        records_key: the key under which a JSON file has its samples, such as data.
        partitions: the fields that directories such as year=2024 add; typed: digits become integers.
        missing_shards: what to do if the file names show that shards are missing; default: warn.
        dtype: data type of tokens in .bin files, such as uint16.
        context: tokens that a sample predicts.
        chunk_bytes: size of the chunks in which files are fetched and shuffled; default: 1MiB.
        images: rgb (default); stored: with their own channels and values, as needed for masks; bytes: not decoded.
        audio: decoded (default): as waveforms; bytes: not decoded.
        sample_by: what a sample of a text file is; default: a line.
        split: only the files of this split, such as train.
        subset: the configuration to use, if a hub dataset has several.
        columns: only these fields, separated by commas; may be repeated.
        cast: FIELD=TYPE, such as score=float32; may be repeated.
        filter: only samples that match this expression, such as "lang == 'en' and score > 0.5".
    """

    format: FormatName | None = None
    include: Repeated = None
    exclude: Repeated = None
    on_error: Literal["refuse", "skip"] | None = None
    encoding: str | None = None
    delimiter: str | None = None
    decimal: Literal[".", ","] | None = None
    header_line: int | None = None
    quote: Quote | None = None
    escape: Escape | None = None
    orient: Orient | None = None
    records_key: str | None = None
    partitions: Partitions | None = None
    missing_shards: MissingShards | None = None
    dtype: str | None = None
    context: int | None = None
    chunk_bytes: str | None = None
    images: Literal["rgb", "stored", "bytes"] | None = None
    audio: Literal["decoded", "bytes"] | None = None
    sample_by: SampleBy | None = None
    split: str | None = None
    subset: str | None = None
    columns: Repeated = None
    cast: Repeated = None
    filter: str | None = None

    def keywords(self) -> Json:
        """Return the options as keyword arguments for ``AsyncClient.add_dataset``."""
        options = asdict(self)
        del options["cast"]
        return options | {
            "columns": _names(self.columns) if self.columns else None,
            "casts": _casts(self.cast) if self.cast else None,
            "delimiter": "\t" if self.delimiter in ("tab", "\\t") else self.delimiter,
            "chunk_bytes": _bytes(self.chunk_bytes, "--chunk-bytes"),
        }


def _names(lists: Sequence[str]) -> list[str]:
    """Split comma-separated lists into names.

    Each list is parsed as a line of CSV, so a name that contains a comma goes in double quotes.
    """
    return [name for line in csv.reader(lists, skipinitialspace=True) for name in line]


def _casts(pairs: Sequence[str]) -> dict[str, str]:
    casts: dict[str, str] = {}
    for pair in pairs:
        field, _, kind = pair.rpartition("=")
        if not field or not kind:
            raise InvalidRequest(
                f"--cast takes FIELD=TYPE, such as score=float32; not {pair!r}.", field="--cast"
            )
        if casts.setdefault(field, kind) != kind:
            raise InvalidRequest(f"--cast gives {field!r} two types.", field="--cast")
    return casts


_AUTODETECT = Reading()


@dataset.command(sort_key=0)
def add(
    name: str,
    place: str,
    /,
    *,
    reading: Reading = _AUTODETECT,
    shuffle: Annotated[bool | None, Parameter(negative="--no-shuffle")] = None,
    total_samples: int | None = None,
    reread: Switch = False,
    workers: Workers = None,
    no_wait: NoWait = False,
    project: Project = None,
    ctx: Ctx,
) -> int:
    """Register files as the next version of a dataset. The files are not copied.

    Args:
        name: name of the dataset.
        place: a directory or file that all nodes can read, or a URL: s3://, gs://, az://, hf://.
        shuffle: reshuffle in every epoch (the default).
        total_samples: fail unless the dataset has exactly this many samples.
        reread: read all files, even those that seem unchanged since the last version.
    """
    parsing = reading.keywords()
    return run_task(
        ctx,
        lambda client: client.add_dataset(
            name,
            place,
            project=chosen_project(project),
            shuffle=shuffle,
            total_samples=total_samples,
            reread=reread or None,
            workers=workers,
            **parsing,
        ),
        waits=not no_wait,
    )


@dataset.command(alias="list", sort_key=1)
def ls(*, project: Project = None, ctx: Ctx) -> None:
    """List the versions of all datasets, and operations in progress."""
    page = ctx.run(lambda client: client.datasets(project=chosen_project(project)))
    if ctx.json:
        print_json(page)
        return
    print_table(
        ("DATASET", "PROJECT", "FORMAT", "FILES", "SAMPLES", "SIZE", "CREATED", "PLACE"),
        (
            (
                *(row[name] for name in ("reference", "project", "format")),
                *(f"{row[name]:,}" for name in ("files", "samples")),
                size(row["size_bytes"]),
                local_time(row["created_at"]),
                text.place(row["url"]),
            )
            for row in page["datasets"]
        ),
        empty="There are no datasets; 'distroml dataset add NAME PLACE' registers one.",
        right=("FILES", "SAMPLES", "SIZE"),
    )
    for task in text.open_tasks(page["tasks"], datetime.now(UTC)):
        state = "is in progress" if task["status"] == RUNNING else f"has failed: {task['reason']}"
        note(f"{text.DOING[task['kind']]} {task['name']} (job {task['job_id']}) {state}")


@dataset.command(sort_key=2)
def show(reference: Reference, /, *, project: Project = None, ctx: Ctx) -> None:
    """Show a dataset version with its fields, and the files and samples that were skipped."""
    version = ctx.run(lambda client: client.dataset(reference, project=chosen_project(project)))
    ctx.show(version, *text.described(version))


@dataset.command(sort_key=3)
def sample(
    reference: Reference,
    /,
    *,
    n: Annotated[int, Parameter(name="-n")] = 5,
    at: int | None = None,
    random: Switch = False,
    seed: int | None = None,
    longest: Switch = False,
    project: Project = None,
    ctx: Ctx,
) -> None:
    """Print some samples, by default the first.

    Args:
        n: number of samples.
        at: start at the sample with this id, from 0.
        random: pick random samples.
        seed: with --random: pick the same samples each time.
        longest: pick the largest samples.
    """
    if random + longest + (at is not None) > 1:
        raise InvalidRequest("Give only one of --at, --random and --longest.")
    if seed is not None and not random:
        raise InvalidRequest("--seed has no effect without --random.", field="--seed")
    if random and seed is None:
        seed = secrets.randbelow(2**31)
    which = "random" if random else "longest" if longest else "first"
    page = ctx.run(
        lambda client: client.dataset_samples(
            reference, project=chosen_project(project), which=which, at=at, n=n, seed=seed
        )
    )
    (print_json if ctx.json else print_samples)(page)


@dataset.command(sort_key=4)
def verify(
    reference: Reference,
    /,
    *,
    workers: Workers = None,
    no_wait: NoWait = False,
    project: Project = None,
    ctx: Ctx,
) -> int:
    """Read all files again; exits with 1 if one was replaced or is missing."""
    return run_task(
        ctx,
        lambda client: client.verify_dataset(
            reference, project=chosen_project(project), workers=workers
        ),
        waits=not no_wait,
    )


@dataset.command(sort_key=5)
def prepare(
    reference: Reference,
    /,
    *,
    name: Annotated[str, Parameter(name="--as")],
    tokenizer: str | None = None,
    context: int | None = None,
    field: str | None = None,
    eos: str | None = None,
    chat: Switch = False,
    chat_template: str | None = None,
    chat_date: str | None = None,
    split_turns: Switch = False,
    isolate: Switch = False,
    too_long: TooLong | None = None,
    transform: str | None = None,
    code: str | None = None,
    to: str | None = None,
    lot_bytes: str | None = None,
    workers: Workers = None,
    no_wait: NoWait = False,
    project: Project = None,
    ctx: Ctx,
) -> int:
    """Derive a new dataset: tokenized and packed, filtered, split, or just as plain JSON Lines.

    Args:
        name: name of the new dataset.
        tokenizer: a tokenizer.json on this machine, or its directory.
        context: tokens that a sample predicts, or has with --chat or --isolate; default: 1024.
        field: the field that contains the text or the messages; default: text, or the usual fields of chats.
        eos: the token that ends each document; default: the tokenizer's own.
        chat: samples are chats: apply the chat template, train only on the responses, and pack as --isolate does.
        chat_template: a file, chatml, or the name of one of the tokenizer's or TRL's templates; implies --chat.
        chat_date: the date that the template uses as today, such as 2026-01-31.
        split_turns: if the template rewrites earlier turns, split a chat into several documents.
        isolate: pack whole documents, with position_ids that keep attention within each.
        too_long: what to do with a document that exceeds the context; default: refuse a chat, split a text.
        transform: module:function that returns None, a sample or several for each sample.
        code: directory to upload; default: the current one, if it contains the transform.
        to: an empty directory or prefix for the new files; default: below those of the source.
        lot_bytes: how much of the source a worker takes at a time; default: 32MiB.
    """
    lot_size = _bytes(lot_bytes, "--lot-bytes")
    return run_task(
        ctx,
        lambda client: client.prepare_dataset(
            reference,
            name,
            project=chosen_project(project),
            tokenizer=tokenizer,
            context=context,
            field=field,
            eos=eos,
            chat=chat,
            chat_template=chat_template,
            chat_date=chat_date,
            split_turns=split_turns,
            isolate=isolate,
            too_long=too_long,
            transform=transform,
            code=code,
            to=to,
            lot_bytes=lot_size,
            workers=workers,
            tell=note,
        ),
        waits=not no_wait,
    )


@dataset.command(sort_key=6)
def placement(
    reference: Reference,
    /,
    *,
    job: str | None = None,
    host: str | None = None,
    project: Project = None,
    ctx: Ctx,
) -> None:
    """Show how a dataset's files are distributed across the hosts.

    Args:
        job: as this job reads them: its id, a prefix of it, or its name.
        host: list the files of this node.
    """

    async def work(client: AsyncClient) -> types.DatasetPlacement:
        job_id = None if job is None else (await find_job(client, job, project=project))["job_id"]
        return await client.dataset_placement(
            reference, project=chosen_project(project), job_id=job_id, host=host
        )

    page = ctx.run(work)
    if ctx.json:
        print_json(page)
    elif host is None:
        shards = ("SHARDS",) if job else ()
        rows = (
            (share["node"], f"{share['files']:,}", size(share["size_bytes"]))
            + ((",".join(map(str, share["shards"])),) if job else ())
            for share in page["hosts"]
        )
        columns = ("NODE", "FILES", "SIZE", *shards)
        print_table(columns, rows, empty="No node has slots.", right=columns[1:3])
    else:
        files = (
            (file["name"], f"{file['samples']:,}", size(file["size_bytes"]))
            for file in page["files"]
        )
        columns = ("FILE", "SAMPLES", "SIZE")
        print_table(columns, files, empty=f"{host} has no files.", right=columns[1:])


@dataset.command(sort_key=7)
def rm(
    reference: Annotated[str, Parameter(name="DATASET", help="dataset version, such as wiki@3")],
    /,
    *,
    every: Annotated[Switch, Parameter(name="--all")] = False,
    project: Project = None,
    ctx: Ctx,
) -> None:
    """Unregister a dataset version. Its files are kept.

    Args:
        every: all versions of this name.
    """
    response = ctx.run(
        lambda client: client.remove_dataset(
            reference, project=chosen_project(project), all_versions=every
        )
    )
    ctx.show(response, f"{reference} is removed; its files stay where they are.")


def _bytes(argument: str | None, option: str) -> int | None:
    try:
        return None if argument is None else parse_size(argument)
    except ValueError as error:
        raise InvalidRequest(f"{option}: {error}.", field=option) from None
