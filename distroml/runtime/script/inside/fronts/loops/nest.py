"""Follows a script through its marked loops, and offers a snapshot wherever a restart could resume.

That is between two items of a loop whose body has just updated the weights, and between two epochs.

``epochs(n)`` is marked only if ``batches`` follows inside it. Until then the nest is *dormant*: it notes what a snapshot
will need of the outer loop, and tells nobody. A restart cannot wait that long, so there the snapshot decides.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
import threading
from collections.abc import Iterator, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any, NoReturn

from torch.distributed.algorithms.join import Join

from distroml.errors import DistroMLError
from distroml.model.jobs.evidence.sentences import GIVES_WAY
from distroml.model.layout.obstacles import NoSnapshot, NotResumed, Obstacle
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside import controller, log
from distroml.runtime.script.inside.fronts.loops import sites
from distroml.runtime.script.inside.fronts.loops.data import passes
from distroml.runtime.script.inside.fronts.loops.data.cursor import END
from distroml.runtime.script.inside.fronts.loops.data.recipes import recipe_of
from distroml.runtime.script.inside.fronts.loops.loop import (
    Arrival,
    Loop,
    LoopProfile,
    Position,
    RoundStart,
    SavedLoop,
    why_not_reached,
)
from distroml.runtime.script.inside.fronts.loops.options import Options
from distroml.runtime.script.inside.fronts.loops.resuming import dry
from distroml.runtime.script.inside.fronts.loops.resuming.fast_forward import FastForward
from distroml.runtime.script.inside.fronts.loops.resuming.iterators import Iterators, Marker
from distroml.runtime.script.inside.fronts.loops.rounds import signs_of
from distroml.runtime.script.inside.fronts.loops.sites import Site
from distroml.runtime.script.inside.fronts.loops.updates import Updates
from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.groups.recorded import replay_if_rehearsing
from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.restore.rollback import training as trainings
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.restore.rollback.kept.starts.review import end_setup
from distroml.runtime.script.inside.restore.rollback.training import Training, report
from distroml.runtime.script.inside.restore.rollback.warm.loop import WarmLoop
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.counting import iterators_that_wait
from distroml.runtime.script.inside.state.edits import edit
from distroml.runtime.script.inside.state.edits.lines import Lines
from distroml.runtime.script.inside.state.inventory.objects import ScriptObjects
from distroml.runtime.script.inside.state.loaders import tracking
from distroml.runtime.script.inside.state.loaders.batches import NotRepeatable

MAX_OBSERVED_ITEMS = 8
"""The most items of a loop for which the variables are compared before and after its body."""
CHECKED_NUMBERS = 3
"""The number of items after a resume for which a loop over numbers is expected to go on evenly."""
MAX_IDLE_ITEMS = 256
"""The number of items without any update after which the script is told that it is not protected."""


class Nest:
    """The marked loops of one rank. All ranks must train in the same loops, and update their weights in the same rounds.

    Args:
        loops: those that the script holds at any time, in the order in which it made them.
        mark: makes another.
    """

    _objects: ScriptObjects
    _warm: WarmLoop

    def __init__(self, loops: Mapping[int, Loop], mark: Marker) -> None:
        self._loops, self.updates, self._iterators = loops, Updates(), Iterators(loops, mark)
        self._is_dormant = True
        self.is_dropped = False
        """Whether no marked loop has come while it was dormant."""
        self._is_unprotected = False
        """Whether the ranks have found that they can take no snapshots."""
        self._early_state: State | None = None
        self._owner = os.getpid(), threading.get_ident()
        self._open: list[Loop] = []
        """The loops that a ``for`` statement has begun and not left."""
        self._profiles: dict[Lines, LoopProfile] = {}
        self._arrivals: dict[Lines, Arrival] = {}
        self._step = self._counted = 0
        """The number of completed steps, and the number of updates when the last one was counted."""
        self._has_trained = self._names_objects_inside = False
        self._is_asked = self._owes_summary = self._awaits_first_step = False
        self._obstacle: Obstacle | None = None
        """Why no loop can take snapshots."""
        self._fast_forward: FastForward | None = None

    @property
    def _training(self) -> Training:
        return self._warm.training

    def advance(self, loop: Loop) -> Any:
        """Return the next item of ``loop``, or ``END``, after taking or loading a snapshot if this is the place."""
        if self._is_asked or (os.getpid(), threading.get_ident()) != self._owner:
            return loop.cursor.fetch()  # for the item of another loop, or in the background
        self._is_asked = True
        try:
            if self._is_dormant and not loop.is_plain:
                self._wake_if_marked(loop)
            if self._is_unprotected or loop.is_plain:
                return loop.cursor.fetch()
            return self._advance_dormant(loop) if self._is_dormant else self._advance(loop)
        finally:
            self._is_asked = False

    def note_made(self, loop: Loop) -> None:
        """Note how the script has made a marked iterator, if a restart would not come to that before its snapshot."""
        if self._is_dormant or self._is_unprotected or self._is_asked:
            return
        if any(not other.is_epochs for other in self._open):
            loop.recipe = recipe_of(loop.cursor.iterable, self._objects.variables)

    def leave(self, loop: Loop) -> None:
        """Note that the script has left ``loop``, at its end or before."""
        if loop not in self._open or os.getpid() != self._owner[0]:
            return
        self._open.remove(loop)
        if self._is_dormant and not self._open:
            self._forget()
        if self._is_dormant or self._is_unprotected:
            return
        is_last = not loop.outer and loop.site is not None and not loop.site.may_repeat
        if self._fast_forward is not None and loop in self._fast_forward.entered:
            # A ``break`` cannot be told from an error here, and an exception would be ignored. The snapshot stays.
            atexit.register(_fail_unless_failed)
        elif self._warm.is_dry:
            if self._is_outermost(loop) and not (loop.site and loop.site.may_repeat):
                self._warm.end()
        elif is_last and self._fast_forward is None:
            self._warm.end()

    def _advance(self, loop: Loop) -> Any:
        if not (sites.is_asking(loop.site) if loop in self._open else self._arrive(loop)):
            return self._shown(loop, loop.cursor.fetch())
        assert loop.site is not None
        profile = self._profiles[loop.site.lines]
        if self._fast_forward is None and loop.cursor.count and not self._warm.is_dry:
            self._between_items(loop, profile)
        if self._warm.is_dry and (item := self._while_dry(loop)) is not None:
            return item[0]
        if self._fast_forward is not None and (
            item := self._steer(self._fast_forward, loop, loop.site, profile)
        ):
            return item[0]
        return self._fetch(loop, profile)

    def _arrive(self, loop: Loop) -> bool:
        """Note from where the script asks for an item. Return False if it only reads data within a step."""
        site = sites.locate({other.site.statement for other in self._open if other.site})
        outer = [
            other for other in self._open if other.site and other.site.statement in site.within
        ]
        if site.statement is None and outer and not outer[-1].is_epochs:
            return False
        loop.site, loop.outer = site, outer
        if site.statement is not None:
            self._open.append(loop)
        if site.lines not in self._profiles or not loop.cursor.count:
            self._find_objects(loop)
        if site.lines not in self._profiles:
            self._profiles[site.lines] = self._first_profile(loop, site)
        arrivals = outer[-1].arrivals if outer else self._arrivals
        updates = self.updates.count - (outer[-1].round_began_after if outer else 0)
        if outer and outer[-1].is_epochs and not updates and not arrivals.get(site.lines):
            self._objects.hooks.end_epoch_setup()
        first = arrivals.setdefault(site.lines, Arrival(site, updates))
        if first.site is site and not outer and not loop.is_epochs and site.statement:
            # A script that has loaded its save may count its remaining epochs from 0 again.
            is_unmarked = any(round_.is_users for round_ in site.rounds)
            loop.weights = signs_of(self._objects.modules, ()).weights if is_unmarked else b""
        loop.obstacle = why_not_reached(site, first, is_nested=bool(outer))
        return True

    def _first_profile(self, loop: Loop, site: Site) -> LoopProfile:
        profile = LoopProfile()
        if waiting := iterators_that_wait("", loop.iterator_id):
            profile.obstacle = NoSnapshot.WRAPPED_BATCHES(place=site.place, wrapper=min(waiting))
        if any(isinstance(holder, Join) for holder in gc.get_referrers(Join)):
            # A rank that has joined would never come to the next snapshot.
            self._obstacle = NoSnapshot.JOIN()

        def reached(_: object) -> None:
            profile.obstacle = NoSnapshot.BATCH_WITHIN_STEP(place=site.place)

        if site.statement is None:
            for tensor in self._objects.computed_tensors():
                MEMORY.note("gradient-hooks", STEERS)
                tensor.register_hook(reached)
        return profile

    def _find_objects(self, loop: Loop) -> None:
        """Find what the snapshots contain. Until the script trains, each loop may know more than the ones before."""
        options = loop.options
        if options.every is not None:
            self._warm.set_interval(options.every)
        is_early = not self._has_trained and not self.updates.count
        if is_early and not loop.outer:
            self._objects, is_new = self._new_objects(options), True
        else:
            is_new = self._objects.add(options.objects) and is_early
            self._names_objects_inside |= is_new
        if is_new and not self._is_dormant:
            self._protect()

    def _protect(self, state: State | None = None) -> None:
        self._warm.protect(self._objects, state)
        self.updates.expect(has_optimizer=bool(self._objects.optimizers))
        if self._fast_forward is None and not self._warm.is_rehearsing:
            self._start_afresh()

    def _new_objects(self, options: Options) -> ScriptObjects:
        if not self._is_dormant or controller.awaits_front():  # it would change a framework's state
            sites.count_as_script()
        # A variable that holds a marked iterable hides it from the search.
        iterables = {
            f"iterable of line {loop.cursor.line}": SimpleNamespace(of=loop.cursor.iterable)
            for loop in self._loops.values()
            if not isinstance(loop.cursor.iterable, Iterator | range)
        }
        return ScriptObjects({**options.objects, **iterables}, self._iterators)

    def _start_afresh(self) -> None:
        self._counted = self.updates.count
        counts = map(log.rank().steps_of, self._objects.optimizers.values())
        self._step = self._training.resume(max(filter(None, counts), default=0))

    # --- while it is dormant ---

    def _wake_if_marked(self, loop: Loop) -> None:
        """Begin to take snapshots if this loop is marked, or if the snapshot or the recording of this start says so."""
        training = None
        if loop.options.is_tentative:
            if self._profiles:
                return
            if recorded := replay_if_rehearsing():
                if recorded.loop != sites.locate().lines:
                    return
            elif (training := trainings.peek(partial(_is_at, sites.locate()))) is None:
                return
        self._is_dormant, self._is_unprotected, self.updates.on_step = False, True, None
        if (
            warm := controller.begin_loop("marked loops", loop.options.every, None, training)
        ) is None:
            return
        self._warm, self._is_unprotected = warm, False
        passes.watch()
        if not warm.is_rehearsing:
            self._fast_forward = _fast_forward_of(warm.training)
        if self._profiles:
            self._protect(self._early_state)

    def _advance_dormant(self, loop: Loop) -> Any:
        is_first = not self._profiles
        try:
            is_followed = not (loop.cursor.count and self.updates.count) and (
                loop in self._open or self._arrive(loop)
            )
            if is_first and is_followed:
                self._end_setup()
        except Exception:  # the script has not asked for snapshots, so they must not fail it
            is_followed = False
        if not is_followed:
            loop.is_plain = True
            self._forget()
            return loop.cursor.fetch()
        assert loop.site is not None
        return self._fetch(loop, self._profiles[loop.site.lines])

    def _end_setup(self) -> None:
        """Do what must precede the code at the top of the first epoch."""
        updates = self.updates
        link.recording.expect_loop()
        passes.watch(lambda: not updates.count)
        updates.on_step = self._yield_to_other_front
        if controller.awaits_front():  # a framework's front notes the settings by itself
            self._early_state = State(self._objects.inventory())
            end_setup(self._early_state)

    def _yield_to_other_front(self) -> None:
        if tracking.begins_pass is None:  # it has taken over the loaders
            self._forget()

    def _forget(self) -> None:
        """Leave the tentative loops to themselves, and let go of the script's objects."""
        for loop in self._loops.values():
            loop.is_plain |= loop.site is not None
            loop.round_start = None
        if self._early_state is not None:
            self._early_state.close()
        link.recording.expect_loop(is_expected=False)
        self.is_dropped, self._early_state, self.updates.on_step = True, None, None
        vars(self).pop("_objects", None)

    # --- while it trains ---

    def _between_items(self, loop: Loop, profile: LoopProfile) -> None:
        has_updated = self.updates.count > loop.round_began_after or loop.is_resumed
        if loop.before_body is not None:
            profile.stepped |= self._objects.variables.changed_since(loop.before_body)
            loop.before_body = None
        if not has_updated:
            if (
                loop.cursor.count == MAX_IDLE_ITEMS
                and not self.updates.count
                and not loop.is_epochs
            ):
                report(NoSnapshot.NO_OPTIMIZER_STEP())
            return
        profile.trains = True
        if loop.is_epochs:
            self._objects.hooks.end_epoch()
        is_step, self._counted = self.updates.count > self._counted, self.updates.count
        self._step += is_step
        self._awaits_first_step &= not is_step
        loops = [*loop.outer, loop]
        if not self._has_trained:
            self._has_trained, self._step = True, self._training.agree(self._step, max)
            self._warn_of_unmarked_epochs(loops)
            self._owes_summary = True
        position = partial(self._position, loops)
        # A state directory should end up with the final weights.
        is_due = self._training.keeps_state and not loop.outer and loop.is_at_last_number
        if obstacle := next(filter(None, map(self._obstacle_of, loops)), None):
            self._owes_summary = False  # a snapshot between epochs would not keep its promise
            self._training.miss(self._step, obstacle)
        elif loop.is_epochs and self._names_objects_inside:
            self._training.count(self._step)  # a restart would not know them yet
        elif loop.is_epochs and not is_due and self._needs_top_of_epoch(loop):
            self._training.count(self._step)
        elif is_step:
            self._training.after(self._step, position, is_due=is_due)
        else:
            self._training.between_steps(position, is_due=is_due)
        if self._owes_summary and self._training.snapshot_count:
            self._owes_summary = False
            self._training.say(f"snapshots protect {self._objects.summary()}")
        if is_step:
            log.rank().note_miss()
            self._warm.outermost = loops[0].site and loops[0].site.lines
            self._warm.why_not_back = dry.why_not_back([loops[0], *self._others(loops)])
            self._warm.stepped()

    def _needs_top_of_epoch(self, loop: Loop) -> bool:
        """Return whether a restart could not resume between two epochs, since the code at their top makes a part of the state."""
        if not any(self._profiles[lines].trains for lines in loop.arrivals):
            return False
        can_skip = loop.start is None or self._objects.variables.can_skip_from(loop.start)
        return self._training.holds_for_any(not can_skip)

    def _fetch(self, loop: Loop, profile: LoopProfile) -> Any:
        variables, cursor = self._objects.variables, loop.cursor
        is_followed = self._fast_forward is None
        if is_followed and loop.start is None:
            is_at_top = bool(loop.outer) and self.updates.count == loop.outer[-1].round_began_after
            loop.start = variables.mark(ends_top=is_at_top and loop.outer[-1].is_epochs)
        expected = cursor.next_number
        item = cursor.fetch(is_checked=loop.is_epochs)
        if item is END:
            return END
        if not (self._is_dormant or self._warm.is_dry) and cursor.may_number:
            self._check_number(loop, item, expected)
        if not loop.is_epochs and (
            profile.trains or not self._has_trained or self._awaits_first_step
        ):
            self._shown(loop, item)
        loop.round_began_after, loop.arrivals, loop.is_resumed = self.updates.count, {}, False
        if loop.is_epochs:
            mark = variables.mark() if is_followed else None
            loop.round_start = RoundStart(mark, Randomness({}).state_dict())
            self._objects.hooks.begin_epoch()
        elif is_followed and not profile.trains and profile.observed_items < MAX_OBSERVED_ITEMS:
            profile.observed_items += 1
            loop.before_body = variables.mark()
        return item

    def _check_number(self, loop: Loop, item: object, expected: int | None) -> None:
        """Show a loop's number to the verifier, and say so if a resumed loop repeats or skips one in a later round."""
        if type(item) is int:
            self._training.verifier.counted(loop.cursor.name, loop.cursor.count, item)
        if not loop.unchecked_items or expected is None:
            return
        loop.unchecked_items -= 1
        if type(item) is int and item != expected:
            change = NotResumed.OTHER_NUMBER(loop=loop.cursor.name, item=item, expected=expected)
            log.rank().tell_drill("differs", change.reason)
            self._training.say(
                f"after the resume, {change.reason}, so a round may be repeated or skipped"
            )

    def _shown(self, loop: Loop, item: Any) -> Any:
        """Return a fetched item, after showing it to the verifier."""
        if item is not END and not self._warm.is_dry:
            self._training.verifier.fetched(loop.cursor.name, loop.cursor.count, item)
        return item

    def _obstacle_of(self, loop: Loop) -> Obstacle | None:
        assert loop.site is not None
        began_after = loop.outer[-1].round_began_after if loop.outer else 0
        if (
            loop.is_plain_iterator
            and loop.made_after > began_after
            and not (loop.outer and loop.site.statement)
        ):
            return NoSnapshot.NEW_ITERATOR(place=loop.site.place)
        return self._obstacle or loop.obstacle or self._profiles[loop.site.lines].obstacle

    def _position(self, loops: list[Loop]) -> Position:
        saved = []
        for loop in loops:
            assert loop.site is not None
            site, stepped = loop.site, frozenset(self._profiles[loop.site.lines].stepped)
            place = loop.cursor.place()
            saved.append(
                SavedLoop(site.lines, loop.rounds, place, loop.round_start, loop.start, stepped)
            )
        others = [other for other in self._others(loops) if other.cursor.count or other.recipe]
        of_loops_s = sum(loop.cursor.rereading_s for loop in (*loops, *others))
        self._training.rereading_s = of_loops_s + sum(
            held.rereading_s for held in passes.held_trackers()
        )
        recipes = tuple((other.cursor.line, other.recipe) for other in others if other.recipe)
        return Position(saved, [other.cursor.place() for other in others], recipes)

    def _others(self, loops: list[Loop]) -> list[Loop]:
        others = (loop for loop in self._loops.values() if loop not in loops)
        return [loop for loop in others if not (loop.cursor.has_ended or loop.is_plain)]

    def _warn_of_unmarked_epochs(self, loops: list[Loop]) -> None:
        site = loops[-1].site
        if site and site.statement and not any(loop.is_epochs for loop in loops):
            for unmarked in [round_ for round_ in site.rounds if round_.is_users][-1:]:
                self._training.say(
                    f"only the first round of the loop at {unmarked.place} is protected; wrap its iterable in distroml.epochs"
                )

    # --- while its steps are discarded ---

    def _is_outermost(self, loop: Loop) -> bool:
        return not loop.outer and loop.site is not None and loop.site.lines == self._warm.outermost

    def _while_dry(self, loop: Loop) -> tuple[Any] | None:
        """Lead the script to the boundary of its outermost loop, and join the next generation there.

        Return the item that it gets on the way, or None once it has joined, and is like a restarted script.
        """
        wants_step = self._warm.wants_dry_step(self.updates.count)
        if not self._is_outermost(loop):
            return (dry.next_item(loop, wants_step=wants_step),)
        goes_on = wants_step and not (loop.is_epochs and loop.cursor.count)
        if goes_on and (item := loop.cursor.fetch()) is not END:
            return (item,)
        self._objects.hooks.end_epoch()
        self._fast_forward = _fast_forward_of(self._warm.rejoin(self.updates.count))
        assert self._fast_forward is not None
        dry.rewind(loop, self._others([loop]))
        if not self._fast_forward.leads_to(loop):
            self._drop(NotResumed.ANOTHER_LOOP(step=self._fast_forward.step))
        return None

    # --- in a restarted script ---

    def _steer(
        self, fast_forward: FastForward, loop: Loop, site: Site, profile: LoopProfile
    ) -> tuple[Any] | None:
        """Steer a restarted script. Return the item that it gets instead of the loop's next one, if any."""
        if loop in fast_forward.entered:
            self._raise(NotResumed.LOOP_NOT_REACHED())
        if not fast_forward.leads_to(loop):
            if fast_forward.entered:
                # After an earlier loop of the epoch, the script expects some results.
                return (END,) if loop.cursor.count and site.statement else None
            if self.updates.count > 1:
                self._drop(NotResumed.ANOTHER_LOOP(step=fast_forward.step))
            return None
        if obstacle := fast_forward.align(loop, site, self._objects):
            if not fast_forward.can_give_way:
                self._raise(obstacle)
            self._drop(obstacle)
            return None
        profile.trains, profile.stepped = True, set(fast_forward.goal.stepped)
        loop.unchecked_items = CHECKED_NUMBERS * loop.cursor.may_count_in_variables
        if not fast_forward.is_at_last:
            try:
                item = fast_forward.enter(loop, self._objects)
            except NotRepeatable as error:
                self._raise(error.obstacle)
            loop.round_began_after, loop.is_resumed = self.updates.count, True
            self._objects.hooks.begin_epoch()
            return (item,)
        loops = [*fast_forward.entered, loop]
        self._step = fast_forward.arrive(
            loop,
            self._others(loops),
            self._objects,
            partial(self._position, loops),
            self._iterators,
        )
        self._awaits_first_step = True
        self._fast_forward, self._counted, self._has_trained = None, self.updates.count, True
        return None

    def _drop(self, obstacle: Obstacle) -> None:
        self._fast_forward = None
        self._training.drop(obstacle)
        self._start_afresh()

    def _raise(self, obstacle: Obstacle) -> NoReturn:
        """Give up a snapshot for which epochs have been skipped already."""
        self._fast_forward = None
        self._training.refuse_if_edited(str(obstacle))
        self._training.give_up(None)
        raise DistroMLError(f"DistroML cannot resume from its snapshot: {obstacle}. {GIVES_WAY}")


def _fast_forward_of(training: Training) -> FastForward | None:
    """Select the snapshot to resume from, and return the fast-forward to it, if there is one."""
    if training.label is None:  # or ``peek`` has selected it
        training.recover()
    return FastForward(training, training.position()) if training.label else None


def _is_at(site: Site, position: object) -> bool:
    """Return whether a snapshot was taken in marked loops, of which the outermost is at ``site``."""
    if not isinstance(position, Position):
        return False
    # If a framework has given way to the snapshot, nothing else would say that it does not fit.
    return edit.is_same_site(position.loops[0].lines, site.lines) or not controller.awaits_front()


def _fail_unless_failed() -> None:
    """Keep a script that has skipped epochs without loading its snapshot from exiting with success."""
    if not hasattr(sys, "last_value"):
        say(
            "distroml: the script has left its loop before the step of its snapshot, so this start has failed"
        )
        os._exit(1)
