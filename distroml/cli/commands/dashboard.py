"""``distroml dashboard``: the address of a cluster's dashboard, or a demo of it that needs no cluster."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter, validators

from distroml.cli.browser import open_in_browser
from distroml.cli.context import Context, Ctx
from distroml.cli.demo_dashboard.export import export
from distroml.cli.demo_dashboard.files import demo_files
from distroml.cli.demo_dashboard.server import DemoServer
from distroml.cli.terminal import note
from distroml.errors import InvalidRequest, Unavailable

if TYPE_CHECKING:
    from distroml.client import AsyncClient

BROWSER_START_S = 5.0

_Port = Annotated[int | None, Parameter(validator=validators.Number(gte=0, lte=65_535))]
_Flag = Annotated[bool, Parameter(show_default=False)]


def dashboard(
    job: Annotated[str | None, Parameter(name="ID")] = None,
    /,
    *,
    demo: _Flag = False,
    output: Path | None = None,
    port: _Port = None,
    no_browser: _Flag = False,
    ctx: Ctx,
) -> None:
    """Print the dashboard's address, and open it where there is a browser.

    Args:
        job: the job to show: its id, a unique prefix of one, or its name.
        demo: serve the dashboard on this machine with a recording of a real run with failures. It needs no cluster.
        output: with --demo, write static files for any web server into this folder instead.
        port: with --demo, the port on 127.0.0.1; default: any that is free.
        no_browser: only print the address.
    """
    if not demo and (output is not None or port is not None):
        raise InvalidRequest("--output and --port are for the demo; add --demo.")
    if demo and job is not None:
        raise InvalidRequest("The demo has only its recorded jobs; leave out the job or --demo.")
    if output is not None and port is not None:
        raise InvalidRequest("--output serves nothing; leave out --port.")
    if output is not None:
        export(demo_files(), output)
        ctx.show(
            {"output": str(output)}, f"Wrote the demo to {output}; any web server can serve it."
        )
    elif demo:
        _serve(ctx, port or 0, opens=not no_browser)
    else:
        _show(ctx, _address(ctx, job), opens=not no_browser)


def _address(ctx: Context, job: str | None) -> str:
    """Return the URL of the dashboard, or of a job's page, on a node that responds."""
    from distroml.cli.lookup import find_job  # imported late: the demo does not need the client

    async def ask(client: AsyncClient) -> str:
        if job is None:
            await client.sign_in_options()  # needs neither a token nor a leader
            return f"{client.preferred_url}/"
        job_view = await find_job(client, job)
        return f"{client.preferred_url}/#/jobs/{job_view['job_id']}"

    try:
        return ctx.run(ask)
    except Unavailable as error:
        raise Unavailable(
            f"{error.detail}\n'distroml dashboard --demo' needs no cluster."
        ) from None


def _serve(ctx: Context, port: int, *, opens: bool) -> None:
    files = demo_files()
    try:
        server = DemoServer(files, port)
    except OSError as error:
        raise InvalidRequest(
            f"Cannot listen on port {port}: {error.strerror}. Name another with --port."
        ) from None
    with server:
        note("The dashboard, with a recording of a real run. Ctrl-C ends it.")
        ctx.show({"url": server.url}, server.url)
        sys.stdout.flush()
        if opens and not ctx.json:
            open_in_browser(server.url)
        server.serve_forever()


def _show(ctx: Context, url: str, *, opens: bool) -> None:
    ctx.show({"url": url}, url)
    if opens and not ctx.json:
        open_in_browser(url, wait_s=BROWSER_START_S)
