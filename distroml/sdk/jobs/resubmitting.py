"""``distroml.resubmit``: an ended job again, with the files that it had."""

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
    """Submit an ended job again as a new one, which begins with its files and resumes from them. The current directory
    is shipped as its code; all else stays as it was, unless an option changes it.

    >>> again = distroml.resubmit(job)
    >>> again = distroml.resubmit(job, "--lr", 0.01, workers=8)
    >>> again = distroml.resubmit(job, train, lr=0.01)

    Args:
        job: a ``Job``, or its id, a prefix of that, or its name.
        target: as for ``submit``, or the first of the arguments to add to the old command; default: what the job ran.
            A function that is not given again runs as it was, with the code that it had.
        args: its arguments.
        same_code: run the code that the job had, in place of the current directory.
        options: as for ``submit``; ``env`` and ``tags`` are added to those of the job.

    Raises:
        NotFound: there is no such job.
        Conflict: it has not ended.
        InvalidSpec: it runs no script, or something is wrong with the new job; that was not submitted.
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
        lambda one: find_job(one, reference, Use.CONTINUE, project or default_project(), tell),
    )
    if callable(target):
        base = inherited(old, None, same_code=False)
        # The arguments of a script mean nothing to a function, and its parameters are recorded anew.
        for field in ("script", "on_restart", "params"):
            base.pop(field, None)
        return Template(target, args, options | {"url": client.urls}, base).submit({})
    check_no_keywords({n: one for n, one in options.items() if n not in Options.__annotations__})
    command = shlex.join(command_words(target, args)) if target is not None or args else None
    if is_function(old) and (command is None or adds_arguments(command)):
        if command is not None or "code" in options:
            raise InvalidSpec(
                f"Job {old['job_id']} ({old['name']}) calls a function, which is part of its code. To change either, give "
                "the function again: distroml.resubmit(job, function, ...)."
            )
        same_code = True
    fields = {name: one for name, one in options.items() if name not in ("url", "quiet")}
    document = described(fields, inherited(old, command, same_code=same_code))
    submission = prepare_again(document, "same_code=True")
    for note in submission.notes:
        tell(note)
    new = run_on(client, submission.send)
    for note in submission.notes_on(new):
        tell(note)
    return Job(new["job_id"], url=client.urls)
