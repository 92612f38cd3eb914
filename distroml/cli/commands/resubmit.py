"""``distroml resubmit``: run a finished script again, starting from its files."""

from __future__ import annotations

from typing import Annotated

from cyclopts import Parameter

from distroml.cli.commands.submit import NO_OPTIONS, Options, send
from distroml.cli.context import Ctx
from distroml.cli.lookup import Use, find_job
from distroml.cli.selectors import Switch
from distroml.cli.terminal import note
from distroml.client.resubmission import adds_arguments, inherited, prepare_again
from distroml.errors import InvalidRequest
from distroml.sdk.jobs.functions import is_function


def resubmit(
    job_id: Annotated[str, Parameter(name="ID")],
    /,
    *,
    same_code: Switch = False,
    options: Options = NO_OPTIONS,
    ctx: Ctx,
) -> int:
    """Resubmit a finished script as a new job, which starts with its files and resumes from them.

    --on-restart applies at its first start. Steps, metrics, logs, restarts and the time limit start again from zero. The
    job reads the same version of its dataset, unless you pass --set dataset=NAME@VERSION.

    Args:
        job_id: id, id prefix or name of a finished job. Its settings are kept unless an option overrides them; after --, give
            another command, or arguments to add to the old one.
        same_code: run the job's original code instead of the current directory.
    """
    names_code = options.code is not None or options.no_code
    if same_code and names_code:
        raise InvalidRequest("Give only one of --same-code, --code and --no-code.")
    job = ctx.run(lambda client: find_job(client, job_id, Use.CONTINUE, project=options.project))
    command = options.script
    if is_function(job) and (command is None or adds_arguments(command)):
        if command is not None or names_code:
            raise InvalidRequest(
                f"Job {job['job_id']} ({job['name']}) calls a function, which is part of its code. Change either in "
                f"Python: distroml.resubmit({job['job_id']!r}, function, ...)."
            )
        same_code = True
    base = inherited(job, command, same_code=same_code)
    submission = prepare_again(options.applied_to(None, base), "--same-code")
    note(f"Continuing job {job['job_id']} ({job['name']}).")
    return send(submission, options, ctx, is_command=True)
