"""``distroml.resubmit``: continuing a finished job as a new job that inherits its files."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable
from typing import Any

from distroml.client.blocking import run_on
from distroml.client.lookup import Use, find_job
from distroml.client.resubmission import adds_arguments, inherited, prepare_again
from distroml.client.transport.target import default_project
from distroml.common.text.printable import printable
from distroml.errors import InvalidSpec
from distroml.sdk.jobs.connections import client_for
from distroml.sdk.jobs.functions import is_function
from distroml.sdk.jobs.job import Job, urls_of
from distroml.sdk.jobs.submitting import (
    Options,
    Script,
    Template,
    check_no_keywords,
    command_words,
    described,
)


def resubmit(
    job: Job[Any] | str,
    target: Script | Callable[..., Any] | None = None,
    /,
    *args: Any,
    same_code: bool = False,
    **options: Any,
) -> Job[Any]:
    """Submit a finished job again as a new job, which inherits its files and resumes from them.

    The current directory is uploaded as the new job's code. All other settings stay the same unless an option changes
    them.

    >>> again = distroml.resubmit(job)
    >>> again = distroml.resubmit(job, "--lr", 0.01, workers=8)
    >>> again = distroml.resubmit(job, train, lr=0.01)

    Args:
        job: a ``Job``, or a job's id, id prefix or name.
        target: a script or function as for ``submit``, or the first argument to append to the old command. Defaults to
            the old target. A function that is not passed again runs unchanged, with its old code.
        args: arguments of the script or function.
        same_code: whether to run the old job's code instead of the current directory.
        options: the options of ``submit``. ``env`` and ``tags`` are merged with those of the old job.

    Raises:
        NotFound: there is no such job.
        Conflict: the job has not finished.
        InvalidSpec: the job runs no script, or the new job is invalid. Nothing was submitted.
    """
    if same_code and ("code" in options or callable(target)):
        raise InvalidSpec(
            "same_code=True cannot be combined with code= or with a function, which is part of the code; leave one out."
        )

    def tell(text: str) -> None:
        if not options.get("quiet"):
            print(printable(text), file=sys.stderr)

    client = client_for(options.get("url") or (urls_of(job) if isinstance(job, Job) else None))
    reference, project = job.id if isinstance(job, Job) else job, options.get("project")
    old = run_on(
        client,
        lambda api: find_job(api, reference, Use.CONTINUE, project or default_project(), tell),
    )
    if callable(target):
        base = inherited(old, None, same_code=False)
        # A script's arguments do not apply to a function, and the function's parameters are recorded again.
        for field in ("script", "on_restart", "params"):
            base.pop(field, None)
        return Template(target, args, options | {"url": client.urls}, base).submit({})
    check_no_keywords(
        {n: value for n, value in options.items() if n not in Options.__annotations__}
    )
    command = shlex.join(command_words(target, args)) if target is not None or args else None
    if is_function(old) and (command is None or adds_arguments(command)):
        if command is not None or "code" in options:
            raise InvalidSpec(
                f"Job {old['job_id']} ({old['name']}) calls a function, which is part of its code. To change either, give "
                "the function again: distroml.resubmit(job, function, ...)."
            )
        same_code = True
    fields = {name: value for name, value in options.items() if name not in ("url", "quiet")}
    document = described(fields, inherited(old, command, same_code=same_code))
    submission = prepare_again(document, "same_code=True")
    for note in submission.notes:
        tell(note)
    new = run_on(client, submission.send)
    for note in submission.notes_on(new):
        tell(note)
    return Job(new["job_id"], url=client.urls)
