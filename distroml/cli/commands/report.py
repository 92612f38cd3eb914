"""``distroml report``: the summary and verdicts of a run or job, and its page as one file."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter
from msgspec.structs import replace

from distroml.cli.context import STDIN, Context, Ctx
from distroml.cli.report.page.html import page_of
from distroml.cli.report.record import finding, page_file, telling
from distroml.cli.report.record.fetching import record_of_job
from distroml.cli.report.record.finding import HOW_TO_GET, MAX_DETAILED
from distroml.cli.report.record.format import Record
from distroml.cli.report.record.liveness import is_running
from distroml.cli.report.verdicts import COLUMNS
from distroml.cli.terminal import note, say
from distroml.errors import InvalidRequest, NotFound, Unavailable

if TYPE_CHECKING:
    from distroml.client import AsyncClient


def report(
    what: Annotated[
        str | None,
        Parameter(
            name="WHAT",
            help="a record, a --log-dir or --state-dir of distroml-run, or a job's id or name; default: your last run of distroml-run",
        ),
    ] = None,
    /,
    *,
    output: Annotated[Path | None, Parameter(alias="-o")] = None,
    ctx: Ctx,
) -> int:
    """Show how a run ended and why it failed, and write its page as one HTML file. A run's record needs no node.

    Args:
        output: the file or folder for the page; default: report-NAME-*.html in the current folder.
    """
    if output == Path(STDIN):
        raise InvalidRequest("The page needs a file, since the report is printed.", field="--output")  # fmt: skip
    story, now = _story(what, ctx), time.time()
    fates = [telling.fate_of(record, lambda each: is_running(each, now)) for record in story]
    story = [replace(record, remark=fate.remark) for record, fate in zip(story, fates, strict=True)]
    if not ctx.json:
        for line in telling.story_lines(story, fates, MAX_DETAILED):
            say(line)
    page = _write_page(story, output)
    document = {
        "page": str(page.absolute()),
        "totals": telling.totals_of(story)._asdict(),
        "runs": [*map(_document, story, fates)],
    }
    ctx.show(document, *_about(page))
    return 0


def _story(what: str | None, ctx: Context) -> list[Record]:
    if what is None:
        if ctx.url:
            raise InvalidRequest("Name a job of that cluster, as in 'distroml report ID'.")
        return finding.last_story(os.environ, note)
    is_place = "/" in what or os.sep in what or what in (".", "..") or what.endswith(".json")
    if (is_place or not ctx.url) and (story := finding.story_at(what, os.environ, note)):
        return story
    exists = "://" in what or os.path.exists(what)
    lack = f"{what} has no record of a run." if exists else f"There is no file or folder {what}."
    # A job may have the name of a folder, but a user without a cluster must not wait for one.
    if is_place or (exists and not (ctx.url or os.environ.get("DISTROML_URL"))):
        raise NotFound(f"{lack} {HOW_TO_GET}")

    async def work(client: AsyncClient) -> Record:
        from distroml.cli.lookup import find_job  # imported late: records need no client

        return await record_of_job(client, (await find_job(client, what))["job_id"], note)

    try:
        return [ctx.run(work)]
    except (NotFound, Unavailable) as error:
        if ctx.url:
            raise
        if exists:
            raise NotFound(f"{lack} {HOW_TO_GET}") from None
        raise type(error)(f"{lack} {error.detail}") from None


def _write_page(story: list[Record], output: Path | None) -> Path:
    last = story[-1]
    name = last.job["name"] if last.job else "run"
    stem = page_file.default_stem(name, telling.started_at(last), last.job_id)
    return page_file.write_page(page_of(story), output, stem)


def _about(page: Path) -> list[str]:
    words = "The page, which opens offline and can be shared, is in", str(page)
    return ["", *(words if len(" ".join(words)) > COLUMNS else [" ".join(words)])]


def _document(record: Record, fate: telling.Fate) -> dict[str, Any]:
    return {
        "fate": fate.kind,
        "remark": fate.remark,
        "recorded_at": record.recorded_at,
        "from_step": record.state and record.state.from_step,
        "job": record.job,
        "incidents": record.incidents,
        "timeline": record.timeline,
        "launchers": record.launchers,
    }
