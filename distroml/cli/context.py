"""The global options of a command line call, and how its results reach the terminal.

Commands get a ``Context`` and use its ``client``; documents go out through ``print_json`` (``--json``), everything
for people through a rich console that is imported only then.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import msgspec
from cyclopts import App, Parameter
from msgspec import Struct

from distroml.cli.terminal import json_text, say
from distroml.common.text.printable import printable

if TYPE_CHECKING:
    from rich.console import Console

    from distroml.client import AsyncClient

_T = TypeVar("_T")

STDIN = "<stdin>"
"""What ``-`` on the command line becomes before options are looked for."""
SHORT = 24
"""Table columns up to this width are never wrapped; wider ones get at least this much."""
COLUMN_GAP = 2
PIPE_WIDTH = 4096
"""Table width without a terminal, large enough that a pipe gets whole values."""

JobReference = Annotated[
    str, Parameter(name="ID", help="job id, a unique prefix of one, or a name")
]


class Context(Struct, frozen=True, kw_only=True):
    """What the global options said."""

    url: str | None
    json: bool
    timeout_s: float

    def run(self, work: Callable[[AsyncClient], Awaitable[_T]]) -> _T:
        """Do ``work`` with a client for the nodes that were named."""
        # Here, since --help and --version would wait for both in vain.
        import asyncio

        from distroml.client import AsyncClient

        async def whole() -> _T:
            async with AsyncClient(self.url, timeout_s=self.timeout_s) as client:
                return await work(client)

        return asyncio.run(whole())

    def show(self, document: Any, *lines: str) -> None:
        """Print a result: ``document`` with ``--json``, else ``lines``."""
        if self.json:
            print_json(document)
            return
        for line in lines:
            say(line)


Ctx = Annotated[Context, Parameter(parse=False)]


def with_subcommands(name: str) -> App:
    """A command that has commands of its own. Its line of help is in ``main``."""
    return App(name=name, default_parameter=Parameter(negative=()), help_epilogue="")


def print_json(document: Any) -> None:
    """A complete response of the API, indented."""
    text = msgspec.json.format(msgspec.json.encode(document), indent=2).decode()
    sys.stdout.write(f"{json_text(text)}\n")


def print_json_line(document: Any) -> None:
    """One event of a stream on a line of its own, visible at once to whoever reads the pipe."""
    sys.stdout.write(f"{json_text(msgspec.json.encode(document).decode())}\n")
    sys.stdout.flush()


def console() -> Console:
    """A console for standard output."""
    from rich.console import Console

    width = None if sys.stdout.isatty() else PIPE_WIDTH
    return Console(width=width, highlight=False, markup=False, emoji=False)


def print_table(
    columns: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    empty: str,
    right: Sequence[str] = (),
) -> None:
    """Print a table, or ``empty`` if there are no rows. Columns in ``right`` are numbers.

    Ids, times and numbers stay integers, so that they can be copied. Where they leave no room for longer texts, each row is
    one long line, as in a pipe.
    """
    from rich.cells import cell_len
    from rich.table import Table
    from rich.text import Text

    cells = [
        ["-" if cell is None or cell == "" else printable(cell) for cell in row] for row in rows
    ]
    widths = [max(map(cell_len, column)) for column in zip(columns, *cells, strict=True)]
    table = Table(box=None, pad_edge=False, header_style="")
    for name, width in zip(columns, widths, strict=True):
        table.add_column(
            Text.assemble((name, "bold")),  # and not the spaces after it
            justify="right" if name in right else "left",
            no_wrap=name in right or width <= SHORT,
            overflow="fold",
        )
    for row in cells:
        table.add_row(*row)
    out = console()
    if sum(min(width, SHORT) + COLUMN_GAP for width in widths) - COLUMN_GAP > out.width:
        out.width = PIPE_WIDTH
    with out.capture() as drawn:
        out.print(table if table.row_count else empty)
    for line in drawn.get().splitlines():
        sys.stdout.write(line.rstrip() + "\n")


def local_time(at: object) -> str:
    """A time of the API (RFC 3339) as local date and time; ``-`` for none."""
    if not isinstance(at, str):
        return "-"
    return datetime.fromisoformat(at).astimezone().strftime("%Y-%m-%d %H:%M:%S")
