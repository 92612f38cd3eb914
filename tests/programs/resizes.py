"""Takes a program from four ranks to three, two and four again, and returns what `recorder` and the terminal have said."""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import shlex
import signal
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from distroml.local_cluster import free_ports
from tests.launcher.launches import TORCHRUN, Launch, until
from tests.programs.catalog import Program
from tests.programs.runs import HERE, _prepare, _with_path
from tests.scripts.runs import PATIENCE_S

SIZES = (4, 3, 2, 4)
LOST_HOSTS = (3, 1)
_RECORD = re.compile(r"^recorded step (\{.*\})$", re.MULTILINE)


class Step(NamedTuple):
    """One update, over all ranks."""

    rows: Counter[int]
    """A checksum of each row of the model's input."""
    rate: float
    sums: tuple[float, float]
    """The sum of the weights' magnitudes before and after."""


class Start(NamedTuple):
    """What one set of processes has done."""

    ranks: int
    steps: list[Step]


class Outcome(NamedTuple):
    starts: list[Start]
    story: str
    """DistroML's lines."""
    weights: np.ndarray


class Journey:
    """A program's folder, and the launchers that run in it.

    Args:
        launch: the fixture of that name.
        options: those of ``distroml-run`` that the program needs.
    """

    def __init__(
        self, program: Program, options: str, folder: Path, launch: Callable[..., Launch]
    ) -> None:
        self._program, self._options, self._folder, self._launch = program, options, folder, launch
        self._variables = _with_path(_prepare(program, folder / "code"), HERE / "recorder") | {
            "RECORDER": str(folder),
            "XDG_STATE_HOME": str(folder / "home"),
            "GLOO_SOCKET_IFNAME": "lo",
            "DISTROML_RUN_KEY": secrets.token_hex(32),
            "DISTROML_SNAPSHOT_EVERY": "1",
        }
        self._address = f"--master-addr 127.0.0.1 --master-port {free_ports(1)[0]}"
        self._launches: list[Launch] = []

    def unbroken(self) -> Outcome:
        """Run it under torchrun."""
        return self._outcome(self._start("", ranks=SIZES[0], by=TORCHRUN))

    def by_new_commands(self) -> Outcome:
        """Stop it by a signal, and continue from its state directory."""
        line = f"--no-standby {self._options} --state-dir state --accept-changes --shutdown-timeout 120"
        for ranks in SIZES[:-1]:
            self._hold(ranks).touch()
            run = self._start(line, ranks=ranks)
            self._until_held(run, ranks)
            run.process.send_signal(signal.SIGTERM)
            self._hold(ranks).unlink()
            run.process.wait(PATIENCE_S)
        return self._outcome(self._start(line, ranks=SIZES[-1]))

    def by_lost_hosts(self) -> Outcome:
        """Give each rank a host, kill two of those one after the other, and start them again."""

        def host(number: int) -> Launch:
            place = f"--nnodes 2:4 --node-rank {number} --local-addr 127.0.0.1"
            return self._start(f"--no-standby {self._options} {place}", ranks=1, nodes=SIZES[0])

        for ranks in SIZES[:-1]:
            self._hold(ranks).touch()
        first, *_ = hosts = [host(number) for number in range(SIZES[0])]
        for ranks, lost in zip(SIZES, LOST_HOSTS, strict=False):
            self._until_held(first, ranks)
            self._until(first, lambda: _is_protected(first), "a snapshot on another host")
            hosts[lost].process.kill()
            hosts[lost].process.wait(PATIENCE_S)
            self._hold(ranks).unlink()
        self._until_held(first, SIZES[-2])
        for lost in LOST_HOSTS:
            host(lost)
        self._until(first, lambda: _living_hosts(first) == SIZES[-1], "the hosts to return")
        self._hold(SIZES[-2]).unlink()
        return self._outcome(first)

    def _start(self, line: str, *, ranks: int, nodes: int = 1, **more: str) -> Launch:
        words = shlex.join(self._program.arguments(nodes=nodes, ranks_per_node=ranks))
        line = f"{self._address} {line} --nproc-per-node {ranks} {words}"
        run = self._launch(line, "", env=self._variables, cwd=self._folder / "code", **more)
        self._launches.append(run)
        return run

    def _hold(self, ranks: int) -> Path:
        return self._folder / f"hold-{ranks}"

    def _until_held(self, run: Launch, ranks: int) -> None:
        def are_held() -> bool:
            printed = "".join(one.out for one in self._launches)
            return len(re.findall(f'recorded hold .*"ranks": {ranks}', printed)) >= ranks

        self._until(run, are_held, f"{ranks} ranks to train")

    def _until(self, run: Launch, holds: Callable[[], bool], what: str) -> None:
        with contextlib.suppress(AssertionError):
            until(lambda: run.process.poll() is not None or holds(), PATIENCE_S)
        assert run.process.poll() is None, f"the run ended before {what}\n{run.err}"
        assert holds(), f"waited in vain for {what}\n{run.err}"

    def _outcome(self, last: Launch) -> Outcome:
        assert last.process.wait(PATIENCE_S) == 0, last.err
        for run in self._launches:
            run.process.wait(PATIENCE_S)
        files = [self._folder / f"weights-{rank}" for rank in range(SIZES[-1])]
        return Outcome(
            starts_in([run.out for run in self._launches]),
            "\n".join(story_of(run) for run in self._launches),
            np.concatenate([np.fromfile(file) for file in files]),
        )


def story_of(run: Launch) -> str:
    """Return the lines of DistroML in a launcher's ranks. One may begin at the end of a progress bar."""
    return "\n".join(re.findall(r"distroml: (.*)$", f"{run.out}\n{run.err}", re.MULTILINE))


def starts_in(outputs: list[str]) -> list[Start]:
    """Return the steps that all ranks have finished, from the outputs of launchers in the order of their starts."""
    # Each rank is in one output at a time, and a later start of the same size has it in the same output or a later one.
    earlier: Counter[tuple[int, int]] = Counter()
    found: dict[tuple[int, int], dict[int, list[Any]]] = defaultdict(lambda: defaultdict(list))
    for record in (json.loads(text) for output in outputs for text in _RECORD.findall(output)):
        process = record["ranks"], record["rank"]
        earlier[process] += record["count"] == 1
        found[record["ranks"], earlier[process]][record["count"]].append(record)
    return [
        Start(ranks, [_step(records) for records in steps.values() if len(records) == ranks])
        for (ranks, _), steps in found.items()
    ]


def _step(records: list[Any]) -> Step:
    copies = 1 if records[0]["is_sharded"] else len(records)
    before, after = np.sum([record["sums"] for record in records], axis=0) / copies
    (rate,) = {record["rate"] for record in records}
    return Step(Counter(row for record in records for row in record["rows"]), rate, (before, after))


def _is_protected(run: Launch) -> bool:
    protection = run.job()["protection"]
    return protection is not None and not protection["is_provisional"]


def _living_hosts(run: Launch) -> int:
    with run.client() as client:
        return sum(node["status"] == "ALIVE" for node in client.nodes()["nodes"])
