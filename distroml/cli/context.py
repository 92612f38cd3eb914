"""Global command-line options and output helpers.

Each command receives a ``Context`` and reaches the cluster through ``Context.run``. With ``--json``, results are
printed by ``print_json``. Tables use rich, which is imported only when needed.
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
"""The placeholder that replaces a ``-`` argument before options are parsed."""
SHORT = 24
"""Table columns up to this width are never wrapped; wider ones get at least this much."""
COLUMN_GAP = 2
PIPE_WIDTH = 4096
"""Table width without a terminal, large enough that a pipe gets whole values."""

JobReference = Annotated[
    str, Parameter(name="ID", help="job id, a unique prefix of one, or a name")
]


class Context(Struct, frozen=True, kw_only=True):
    """The values of the global options ``--url``, ``--json`` and ``--timeout``."""

    url: str | None
    json: bool
    timeout_s: float

    def run(self, work: Callable[[AsyncClient], Awaitable[_T]]) -> _T:
        """Run ``work`` with a client for the selected cluster, and return its result."""
        # Imported late to keep --help and --version fast.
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
    """Create a command group. Its one-line help is defined in ``cli.main``."""
    return App(name=name, default_parameter=Parameter(negative=()), help_epilogue="")


def print_json(document: Any) -> None:
    """Print a document as indented JSON."""
    text = msgspec.json.format(msgspec.json.encode(document), indent=2).decode()
    sys.stdout.write(f"{json_text(text)}\n")


def print_json_line(document: Any) -> None:
    """Print a document as one line of JSON, and flush it so that a pipe receives it at once."""
    sys.stdout.write(f"{json_text(msgspec.json.encode(document).decode())}\n")
    sys.stdout.flush()


def console() -> Console:
    """Create a rich console for standard output."""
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
    """Print a table, or ``empty`` if there are no rows. Columns in ``right`` are right-aligned.

    Ids, times and numbers are never wrapped, so that they can be copied. If that leaves no room for the longer columns,
    each row is printed as one long line, as in a pipe.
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
            Text.assemble((name, "bold")),  # bold name, plain padding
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
    """Format an RFC 3339 timestamp as local date and time, or as ``-`` if it is missing."""
    if not isinstance(at, str):
        return "-"
    return datetime.fromisoformat(at).astimezone().strftime("%Y-%m-%d %H:%M:%S")
