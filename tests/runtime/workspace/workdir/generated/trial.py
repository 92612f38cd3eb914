"""Kills the script of one seed, and restarts it both here and on a plain disk."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from distroml.model.trees import SET_ASIDE, Entry
from distroml.runtime.control.worker_side import console
from distroml.runtime.workspace.workdir.merge import as_listed
from tests.runtime.workspace.workdir.generated import oracle
from tests.runtime.workspace.workdir.generated.clock import SCALE, large_files
from tests.runtime.workspace.workdir.generated.exclusions import rule_for
from tests.runtime.workspace.workdir.generated.probe import state_of
from tests.runtime.workspace.workdir.generated.recipes import Death, Recipe, recipe_of
from tests.runtime.workspace.workdir.generated.running import Event, Point, Run, await_end
from tests.runtime.workspace.workdir.generated.source import (
    is_only_appended_to,
    is_written_in_each_step,
    source_of,
)
from tests.runtime.workspace.workdir.world import World

if TYPE_CHECKING:
    from tests.runtime.workspace.workdir.generated.probe import State

MAX_FAILURES = 3
"""After the last death."""


@dataclass
class Verdict:
    recipe: Recipe
    story: list[str] = field(default_factory=list)
    violations: dict[str, str] = field(default_factory=dict)
    """By kind."""
    excluded: str = ""
    """The rule that excuses its wrong end."""
    has_lost_node: bool = False
    has_resumed: bool = False
    is_right: bool = False
    is_right_on_plain_disk: bool = False

    def told(self, *, with_script: bool = True) -> str:
        seed, script = self.recipe.seed, source_of(self.recipe) if with_script else ""
        violations = (f"VIOLATION, {kind}: {text}" for kind, text in self.violations.items())
        again = f"python -m {__package__} --seeds 1 --seed {seed}"
        lines = (f"--- seed {seed} ---", script, str(self.recipe), *self.story, *violations, again)
        return "\n".join(filter(None, lines))


def try_seed(seed: int) -> Verdict:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        root = Path(name)
        with (root / "said").open("ab") as said, contextlib.closing(World(root)) as world:
            console.attach(said.fileno())
            trial = _Trial(recipe := recipe_of(seed), world)
            try:
                with large_files() if recipe.is_large else contextlib.nullcontext():
                    trial.play()
            except Exception as error:  # the other seeds go on, and this one is told in full
                trial.verdict.violations["exception"] = repr(error)
            finally:
                console.attach(console.STDOUT)
        trial.verdict.story += (root / "said").read_text().splitlines()
    return trial.verdict


class _Trial:
    def __init__(self, recipe: Recipe, world: World) -> None:
        self._recipe, self._world, self._nodes = recipe, world, recipe.nodes
        self.verdict = Verdict(recipe)
        self._script = world.root / "train.py"
        self._history: list[oracle.Past] = []
        self._signs: list[list[Event]] = []
        """For each state, the steps and declarations of its run."""
        self._disks: dict[str, State] = {}
        """The disk contents of each live node, as the last scripts left them."""
        self._taken_back: set[tuple[str, bytes]] = set()
        self._rule = ""
        """That would excuse the state which was restored last."""
        self._right: dict[int, Any] = {}

    def play(self) -> None:
        recipe, verdict = self._recipe, self.verdict
        self._script.write_text(source_of(recipe))
        undisturbed = Run(self._new_path(), self._script, "a" * len(self._nodes))
        undisturbed.on_plain_disk(Path(tempfile.mkdtemp(dir=self._world.root)))
        self._right, points = undisturbed.by_rank("result"), undisturbed.by_rank("points")
        assert len(points) == len(self._nodes), undisturbed.events("error")
        self._world.start(self._nodes)
        deaths, error = list(recipe.deaths), ""
        # As script/membership.py does it.
        for _ in range(len(deaths) + MAX_FAILURES):
            death = deaths[0] if deaths else None
            run = self._run(death, _point_of(death, points) if death else ())
            failed_at_start = False
            if death and run.events("death"):
                self._after_death(deaths.pop(0))
            elif errors := run.events("error"):
                verdict.story.append(f"failed: {errors[0].value}")
                for rank in self._world.ranks:
                    if rank.join.rank in {one.rank for one in errors}:
                        rank.folder.leave_failed(by_itself=True)
                failed_at_start = not run.events("step") and errors[0].value != error
                error = errors[0].value
            else:
                verdict.is_right = run.by_rank("result") == self._right
                verdict.has_resumed = any(run.by_rank("began").values())
                break
            self._restart(failed_at_start=failed_at_start)
        for rank in self._world.ranks:
            if not rank.script.stdin.closed and rank.script.returncode == 0:
                rank.finish()
        if verdict.is_right_on_plain_disk and not verdict.is_right:
            verdict.excluded = self._rule
            if not self._rule:
                self._violate("worse than a plain disk", error or "it ends with another result")
        if lost := self._taken_back - set(self._set_aside()):
            self._violate("lost", ", ".join(sorted(path for path, _ in lost)))

    def _run(self, death: Death | None, point: Point) -> Run:
        world = self._world
        run = Run(self._new_path(), self._script, self._nodes, SCALE if death else 0.0, point)
        start = oracle.overlaid(self._states().values())
        for number, rank in enumerate(world.ranks):
            rank.script.stdin.write(run.line(number).encode())
        await_end([rank.script for rank in world.ranks])
        if any(rank.script.returncode for rank in world.ranks):
            if death and death.lost and run.events("death"):
                world.copies[death.lost].cut_off = True
            with run.between_operations():
                for rank in world.ranks:
                    rank.folder.pause()
                    rank.kill()
        self._disks = self._states()
        states = run.events("state")
        history = oracle.history_of(start, states)
        self._history += history
        self._signs += [run.events("step", "saved")] * len(history)
        self.verdict.story.append(f"on {self._nodes}: began at steps {run.by_rank('began')}")
        if run.events("death"):
            self.verdict.story.append(
                f"rank {point[0]} died at {point[1]} {point[2]}, in state {len(self._history) - 1} ({self._history[-1].what})"
            )
        return run

    def _after_death(self, death: Death) -> None:
        """The plain disk gets a copy of the files, so that its script died at the same point also where threads and ranks race."""
        plain, verdict = self._new_path(), self.verdict
        _copy({rank.folder.path for rank in self._world.ranks}, plain)
        for path, (_, _, modified_ns) in oracle.overlaid(self._disks.values()).items():
            os.utime(plain / path, ns=(modified_ns, modified_ns), follow_symlinks=False)
        run = Run(self._new_path(), self._script, "a" * len(self._nodes)).on_plain_disk(plain)
        verdict.is_right_on_plain_disk = run.by_rank("result") == self._right
        verdict.story.append(
            f"plain disk: began at {run.by_rank('began')}, right: {verdict.is_right_on_plain_disk} {run.by_rank('error') or ''}"
        )
        if death.lost in self._disks:
            verdict.has_lost_node = True
            verdict.story.append(f"node {death.lost} is lost")
            del self._disks[death.lost]
            spare = next(one for one in "bc" if one > max(self._nodes))
            self._nodes = self._nodes.replace(death.lost, spare)

    def _restart(self, *, failed_at_start: bool) -> None:
        self._world.restart(self._nodes, failed_at_start=failed_at_start)
        states = self._states()
        for node, before in self._disks.items():
            self._taken_back |= oracle.gone(before, states[node])

        def may_be_ahead(path: str) -> bool:
            return len(states) > 1 and is_only_appended_to(self._recipe, path)

        for node, found in states.items():
            self._check_state(node, found, may_be_ahead)
        first, *others = (oracle.without(one, may_be_ahead) for one in states.values())
        for other in others:
            if unlike := oracle.differences(first, other):
                self._violate("nodes differ", "; ".join(unlike))

    def _check_state(self, node: str, found: State, may_be_ahead: Callable[[str], bool]) -> None:
        history = self._history
        compared = oracle.compare(history, found, may_be_ahead)
        at = min(reversed(range(len(history))), key=lambda at: oracle.distance(compared[at]))
        is_ongoing = partial(is_written_in_each_step, self._recipe)
        rules = (
            rule_for(*oracle.pause_around(history, same, is_ongoing), self._signs[same])
            for same, unlike in enumerate(compared)
            if not unlike
        )
        self._rule = next(filter(None, rules), "")
        lasted_s = (min(history[at].until_s, time.monotonic()) - history[at].since_s) / SCALE
        self.verdict.story.append(
            f"{node} has {'nearly ' * bool(compared[at])}state {at} ({history[at].what}), which lasted {lasted_s:.2f} s"
        )
        if compared[at]:
            self._violate("never had that state", "; ".join(compared[at]))

    def _violate(self, kind: str, text: str) -> None:
        self.verdict.violations.setdefault(kind, text)

    def _states(self) -> dict[str, State]:
        return {rank.plan.node: state_of(str(rank.folder.path)) for rank in self._world.ranks}

    def _set_aside(self) -> Iterator[tuple[str, bytes]]:
        """What is still on the nodes, and then what is committed: it moves in that direction."""
        world = self._world
        for rank in world.ranks:
            for path in rank.run.set_aside.glob("*/*/**/*"):
                with contextlib.suppress(OSError):
                    contents = bytes(path.readlink()) if path.is_symlink() else path.read_bytes()
                    yield str(path.relative_to(rank.run.set_aside)).split("/", 2)[2], contents
            for path, entry in rank.ledger.set_aside.items():
                if entry.link or world.durable.has(entry.blob):
                    yield path.split("/", 2)[2], self._contents(entry)
        if folder := world.log.job().folder:
            trees = {name: world.durable.read_tree(name) for name in folder.trees}
            for entry in as_listed(folder, trees, has_ended=True).entries:
                if entry.path.startswith(SET_ASIDE):
                    yield entry.path.split("/", 3)[3], self._contents(entry)

    def _contents(self, entry: Entry) -> bytes:
        return entry.link.encode() or self._world.durable.path(entry.blob).read_bytes()

    def _new_path(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self._world.root), "new")


def _point_of(death: Death, points: dict[int, dict[str, int]]) -> Point:
    rank = death.rank if points[death.rank][death.kind] else 0
    return rank, death.kind, 1 + int(death.share * points[rank][death.kind]), death.linger_s


def _copy(directories: set[Path], target: Path) -> None:
    """Unlike shutil, cp keeps hard links."""
    target.mkdir()
    subprocess.run(["cp", "-a", *(f"{one}/." for one in directories), target], check=True)
