"""Taking, replicating and recovering the memory snapshots of all ranks.

Invariant: a snapshot is dropped only once a newer one is complete on all nodes that should have it.

Which rank copies a tensor depends on the digests. If they come from a device and the layout has stayed the same, a rank
does not wait for them. Neither does it for those of a large state on the host, as far as they can be taken from the
copies. It copies the same slots as before, and the background thread finds out whether that sufficed.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from distroml.common.host.capacity import capacity, meminfo
from distroml.common.host.memory.claims import RESERVE_SHARE, revoke_all
from distroml.common.host.usage import memory_in_use
from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import NoSnapshot, Obstructed
from distroml.runtime.script.inside.injected.line import DIRECTORY
from distroml.runtime.script.inside.restore.rollback import plans
from distroml.runtime.script.inside.restore.rollback.arenas import keepers
from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import (
    LEFT_OUT,
    Captured,
    trained_blobs,
)
from distroml.runtime.script.inside.restore.rollback.network import placement
from distroml.runtime.script.inside.restore.rollback.network.peers import Meeting, Network, Peers
from distroml.runtime.script.inside.restore.rollback.network.placement import Transfers
from distroml.runtime.script.inside.restore.rollback.plans import (
    Attempt,
    Digest,
    Holding,
    Label,
    Offer,
    Pairing,
    RankInfo,
)
from distroml.runtime.script.inside.restore.rollback.staging.copies import Copies
from distroml.runtime.script.inside.restore.rollback.staging.drops import Drops
from distroml.runtime.script.inside.restore.rollback.staging.pinning import Pinning
from distroml.runtime.script.inside.restore.rollback.staging.preparation import WORTH_BYTES
from distroml.runtime.script.inside.restore.rollback.staging.streams import has_streams
from distroml.runtime.script.inside.restore.rollback.staging.uploads import Uploads
from distroml.runtime.script.inside.restore.rollback.verification import soundness
from distroml.runtime.script.inside.restore.rollback.verification.soundness import Reading, Replicas
from distroml.runtime.script.inside.state.capture.digests import ROW_BYTES, digest_of, digests_of
from distroml.runtime.training import torch_compat
from distroml.runtime.training.communication.rendezvous import CollectiveBroken


class TooLittleMemory(Obstructed):
    """Some node has no room for its snapshots. All ranks raise it."""

    def __init__(self, needed_bytes: int, room_bytes: int) -> None:
        needed, room = (f"{max(0, count) / 2**30:.1f}" for count in (needed_bytes, room_bytes))
        super().__init__(NoSnapshot.NO_MEMORY(needed=needed, room=room))


class Spoiled(DistroMLError):
    """The weights are no longer sound, as ``Snapshots.soundness`` tells. All ranks raise it."""


class Draft(NamedTuple):
    """A rank's state whose digests are under way."""

    step: int
    tensors: list[Tensor]
    """The tensor in each slot. Large tensors come first, so that small ones shift no slot."""
    order: list[int]
    """The index of each among the captured tensors."""
    sizes: list[int]
    weights: list[int]
    """The sizes of the parameters."""
    frozen: Collection[int]
    outline: Callable[[Sequence[Digest]], bytearray]
    gradients: set[int]
    """The slots that are not needed if the script drops the gradients of ``with_gradients`` unread."""
    with_gradients: Sequence[Tensor]
    defers: bool
    """Whether the digests of the usual slots are left to the background thread."""
    replicas: Replicas = Replicas()


class _Plan(NamedTuple):
    """What this rank stores and sends for a snapshot."""

    label: Label
    own: Holding
    transfers: Transfers
    slots: dict[Digest, int]
    """The large tensors that the arena lacks."""
    contents: dict[Digest, memoryview]
    """The other blobs that it lacks."""
    changing: list[int]
    """The sizes of its own tensors that are not frozen."""


class Snapshots:
    """One rank's access to the job's distributed store of memory snapshots.

    All ranks make the same calls, which raise ``CollectiveBroken`` once a rank is lost.

    Args:
        directory: contains the sockets of the node's workers.
    """

    def __init__(
        self, directory: Path, rank_info: RankInfo, meeting: Meeting | None = None
    ) -> None:
        self._directory, self._rank_info = directory, rank_info
        self.network = Network(rank_info, meeting)
        self._peers = Peers(self.network)
        self._thread = ThreadPoolExecutor(1, "distroml-snapshots")
        self._mirroring: Future[None] | None = None
        self._label: Label | None = None
        """The newest snapshot that is complete."""
        self._pinned: list[Label] = []
        """The snapshots that stay while another process writes them to a state directory."""
        self._former: Label | None = None
        """The selected snapshot, if it is of other ranks. It stays until the first step, in case those come back."""
        self._released: Label | None = None
        self.soundness = soundness.Soundness()
        """The verdicts on the weights. The background thread changes them until ``wait`` has returned."""
        self._serial = 0
        self.attempted: Attempt | None = None
        """The snapshot that ``take`` has last begun."""
        self.sending_s = 0.0
        """How long the background thread took for the last snapshot."""
        self.follows_failure = False
        """Whether the snapshot before the last one has turned out incomplete."""
        self.has_failed = False
        """Whether the last snapshot has turned out incomplete."""
        self.has_moved = False
        """Whether ``recover`` has found a node without its part of the snapshot."""
        self._pairing = Pairing([], [])
        self._paired_for: list[int] | None = None
        """The sizes of the parameters when the buddies were chosen."""
        self._layout: list[tuple[int, torch.device]] | None = None
        self._usual: set[int] | None = None
        """The slots that this rank has had to copy since the layout's second snapshot. The first copies frozen ones too."""
        self._has_stored = False
        """Whether this object has completed a snapshot."""
        self._device: torch.device | None = None
        """A device from which tensors are copied."""
        arena, self._beside = self._open_arenas()
        self._pinning = Pinning.of(arena)
        self._arena, self.copies = self._pinning.arena, Copies(self._pinning)
        self._drops = Drops()

    @property
    def complete(self) -> Attempt | None:
        """The newest snapshot that is complete."""
        return None if (label := self._label) is None else Attempt(*label[:3])

    @property
    def descriptors(self) -> list[int]:
        """The files of the node's arenas."""
        return [arena.descriptor for arena in (self._arena, *self._beside)]

    @property
    def is_busy(self) -> bool:
        """Whether this rank's background thread is still at the last snapshot, or the next one's memory is not ready."""
        is_mirroring = self._mirroring is not None and not self._mirroring.done()
        return is_mirroring or self.copies.preparation.is_busy

    def recover(
        self, *, checks_trained: bool = True, may_resize: bool = False
    ) -> tuple[Label | None, bool]:
        """Find the newest complete snapshot, and fetch the blobs that are missing on this node.

        Return its label (or None), and whether there were any snapshots, even incomplete ones.

        Args:
            checks_trained: whether to look for damage in this rank's models and optimizers too. Restoring them
                finds it anyway, but too late to fetch another copy.
            may_resize: whether it may be of another number of ranks. Its blobs then stay where they are.
        """
        arena, peers, verified = self._arena, self._peers, set[Label]()
        held_bytes = sum(len(arena.buffer(digest)) for digest in arena.held)
        most_bytes, had_any = peers.agree((held_bytes, bool(arena.snapshots)), _largest)
        self._allow_for(most_bytes)
        while True:
            report = peers.team.ask(arena.snapshots, plans.whole_pieces)
            label, sends, sources = peers.ask(
                report, partial(plans.plan_recovery, self._rank_info.nodes, may_resize=may_resize)
            )
            if label is None or label in verified:
                break
            self._drop_damaged(label, () if checks_trained else self._trained_blobs(label))
            verified.add(label)
        arena.retain(label)
        self._select(label)
        if label is not None:
            self._serial = label.serial  # an earlier script of this generation may have taken it
            # Also a barrier: the indexes stay as they are until the ranks have negotiated.
            self.has_moved = peers.agree(bool(sends) or not arena.snapshots, any)
            homes = self._homes()
            outgoing = {
                target: {key: arena.snapshots[label].pieces[key] for key in keys}
                for target, keys in sends.items()
            }
            transfers = placement.negotiate(peers, arena.held, outgoing, sources)
            self._exchange(label, transfers, homes, are_guests=False)
        return label, bool(had_any)

    def adopt(
        self,
        step: int,
        rank_count: int,
        sizes: Mapping[int, dict[Digest, int]],
        read: Callable[[Mapping[Digest, memoryview]], None],
    ) -> Label | None:
        """Replace all snapshots by one from elsewhere, and return its label, or None if a blob is damaged.

        Args:
            sizes: for each of the snapshot's ranks that this rank reads, the size of each blob, starting with the outline.
            read: fills buffers with some of them. The ranks of a node read each blob only once.
        """
        arena, peers = self._arena, self._peers
        self.clear()
        self._allow_for(peers.agree(sum(sum(blobs.values()) for blobs in sizes.values()), max))
        pieces = peers.team.ask({rank: Offer(sizes[rank]) for rank in sizes}, plans.share_out_parts)
        own = plans.sizes_in(pieces)
        read({digest: arena.allocate(digest, size) for digest, size in own.items()})
        is_damaged = digests_of([_view(arena, digest) for digest in own]) != list(own)
        if peers.agree(is_damaged, any):
            return None
        self._serial += 1
        label = self._new_label(step, peers.agree(len(pieces), sum))._replace(rank_count=rank_count)
        arena.record(label, Holding(set(own), pieces))
        self._select(label)
        peers.barrier()
        return label

    def whole_pieces(self) -> plans.Pieces:
        """Return this rank's pieces of the selected snapshot whose blobs are all on its node."""
        homes, holding = self._homes(), self._label and self._arena.snapshots.get(self._label)
        pieces = holding.pieces if holding else {}
        return {key: piece for key, piece in pieces.items() if piece.sizes.keys() <= homes.keys()}

    def on_node(self) -> Collection[Digest]:
        """Return the blobs that this node has."""
        return self._homes().keys()

    def finder(self) -> Callable[[Digest], Tensor]:
        """Return a lookup function for the blobs that this node has now."""
        homes = self._homes()
        return lambda digest: _view(homes[digest], digest)

    @contextmanager
    def receiving(self, sizes: Mapping[Digest, int]) -> Iterator[dict[Digest, Tensor]]:
        """Yield the buffers of further blobs for the selected snapshot, which the node's ranks all have after the block."""
        assert self._label is not None
        for digest, size in sizes.items():
            self._arena.allocate(digest, size, is_guest=True)
        yield {digest: _view(self._arena, digest) for digest in sizes}
        self._arena.record(self._label, Holding({*sizes}, {}))
        self._peers.team.barrier()

    @property
    def has_former(self) -> bool:
        return self._former is not None

    def drop_former(self) -> None:
        """Free the snapshot of another number of ranks from which these have resumed, once they have one of their own."""
        if self._former is not None:
            self.wait()
            if self._label != self._former:
                self._former = None
                self._arena.retain(self._label, *self._still_pinned())
                self._arena.forget_free()

    def pin(self) -> Label | None:
        """Keep the newest complete snapshot until ``release``, and return it. At most one more stays pinned."""
        self.wait()
        self._pinned = [*self._still_pinned()[:1], *filter(None, [self._label])]
        return self._label

    def release(self, label: Label) -> None:
        """Unpin a snapshot and all earlier ones. Any thread may call this."""
        self._released = label

    def blobs(self) -> tuple[Digest, Callable[[Digest], Tensor]]:
        """Return this rank's outline and a lookup function for blobs, valid from ``recover`` until the next ``take``."""
        assert self._label is not None
        find, outline = self.finder(), self._own_outline(self._label)
        assert outline is not None
        return outline, find

    def uploads(self) -> Uploads:
        """Return the only means by which ``blobs`` may be copied to a device, since some lie in pinned ranges."""
        return Uploads(self._pinning)

    def prepare(self, tensors: Sequence[Tensor]) -> bool:
        """Begin to get the memory for this rank's share of some tensors, and return whether any rank has to.

        Until ``is_busy`` ends, ``take`` would hold the script up for the remaining pages.
        """
        self.wait()
        large, sizes = [tensor for tensor in tensors if tensor.nbytes >= ROW_BYTES], {b"": 0}
        self._device = _device_among(large)
        self._allow_for(self._peers.agree(sum(tensor.nbytes for tensor in large), max))
        with suppress(RuntimeError):  # the snapshot itself reports it
            self.copies.begin(large)
            self.copies.digests.wait()
            digests = self.copies.digests.result()
            sizes |= {digest: tensor.nbytes for digest, tensor in zip(digests, large, strict=True)}
        held, team = self._arena.held, self._peers.team
        share = plans.sizes_in(team.ask(Offer(sizes, held), partial(plans.share_out, team.ranks)))
        has_begun = self._prepare([share[digest] for digest in share.keys() - held if digest])
        return self._peers.agree(has_begun, any)

    def draft(self, step: int, captured: Captured, *, may_defer: bool = False) -> Draft:
        """Start the digests of this rank's state after ``step``. This involves no other rank, and may fail on this one.

        Args:
            may_defer: whether a large state on the host may be stored only after ``take`` has returned.
        """
        self.wait()
        given = captured.tensors
        order = sorted(range(len(given)), key=lambda index: given[index].nbytes < ROW_BYTES)
        tensors = [given[index] for index in order]
        trained = (at for at in range(captured.parameter_count) if at not in captured.frozen)
        sizes = [tensor.nbytes for tensor in tensors]
        defers = (
            may_defer and sum(sizes) >= WORTH_BYTES and all(tensor.is_cpu for tensor in tensors)
        )
        usual = self._usual if defers else None
        self.copies.begin(tensors, [given[at] for at in trained], usual or ())
        weights = [tensor.nbytes for tensor in given[: captured.parameter_count]]
        gradients = {slot for slot, index in enumerate(order) if index in captured.gradients}
        parts = captured.frozen, captured.outline, gradients, captured.with_gradients, defers
        return Draft(step, tensors, order, sizes, weights, *parts)

    def take(self, draft: Draft | None, *, may_await_step: bool = False) -> bool:
        """Store a draft as a memory snapshot, and send it to other nodes in the background.

        Return whether it was taken. If any rank passes None, it is not, and the previous one stays.

        Args:
            may_await_step: whether it may become complete only in the next step, which shows if it needs its gradients.

        Raises:
            TooLittleMemory: a node has too little free memory. Nothing was copied, and the previous snapshot stays.
            Spoiled: the weights have been spoiled, with the same consequences.
        """
        self.wait()
        self.copies.preparation.stop()
        tensors, sizes = (draft.tensors, draft.sizes) if draft else ([], [])
        large = [tensor for tensor in tensors if tensor.nbytes >= ROW_BYTES]
        layout = [(tensor.nbytes, tensor.device) for tensor in large]
        is_paired = draft is not None and draft.weights == self._paired_for
        is_routine = is_paired and layout == self._layout and self._is_routine(draft)
        self._allow_for(sum(sizes))
        is_refused, needs_buddies, needs_digests, most_bytes = self._peers.agree(
            (draft is None, not is_paired, not is_routine, sum(sizes)), _largest
        )
        self._allow_for(most_bytes)
        if draft is None or is_refused:
            return False
        self._serial += 1
        self.attempted = Attempt(self._rank_info.generation, self._serial, draft.step)
        if layout != self._layout:
            self._usual, self._device = None, _device_among(large)
            self.copies.forget()
        can_watch = may_await_step and self.copies.uses_devices
        if needs_digests:
            self.copies.catch_up(tensors)
            self.copies.digests.wait()
            digests = self.copies.digests.result()
            if needs_buddies:
                self._choose_buddies(draft, digests)
            plan = self._plan(draft, digests, copied=None)
            assert plan is not None
            slots = {*plan.slots.values(), *(self._usual or ())}
            extents = self._reserve(slots, sizes)
            self.copies.preparation.give_back()  # some tensors may have stayed the same
            self.copies.start(tensors, extents, may_be_late=False)
            if not self.copies.uses_devices:
                self._store(plan)  # a script that fails in its next step finds it
            if layout == self._layout and (self.copies.uses_devices or draft.defers):
                self._usual = slots
                if self.copies.uses_devices:
                    self.copies.try_out(large, digests)
            self._layout = layout
            self._drops.watch(draft.with_gradients if can_watch else ())
            finish: Callable[[], _Plan | None] = partial(self._finish, plan)
        else:
            if not self._drops.watch(draft.with_gradients if can_watch else ()):
                draft = draft._replace(gradients=set())
            slots = (self._usual or set()) - draft.gradients
            self.copies.start(tensors, self._reserve(slots, sizes), may_be_late=True)
            # Without the tensors, or gradients that the script drops would keep their memory.
            finish = partial(self._finish_routine, draft._replace(tensors=[]))
        self.follows_failure, self.has_failed = self.has_failed, False
        self._mirroring = self._thread.submit(self._in_background, finish)
        return True

    def wait(self) -> None:
        """Wait until the last snapshot has been replicated to all nodes that should have it, or has failed."""
        self._drops.end()
        if (mirroring := self._mirroring) is not None:
            self._mirroring = None
            mirroring.result()

    def before_update(self) -> None:
        """Make an optimizer's update wait for the copies, and note that it may read the gradients."""
        self._drops.end()
        self.copies.before_update()

    def clear(self) -> None:
        """Drop all snapshots, and free their memory."""
        self.wait()
        self.copies.finish()
        self._pinning.release()
        self._arena.clear()
        self._label = self._layout = self._former = None
        self._pinned = []

    def close(self) -> None:
        """End the connections and the background thread, and let go of the arenas, which stay as they are.

        This rank's own stays mapped and pinned, in case the process gets it again.
        """
        self.network.links.abort("the ranks connect anew")
        self._drops.end()
        self._thread.shutdown()
        self.network.links.close()
        self.copies.finish()
        self._pinning.keep()
        for arena in self._beside:
            arena.close()

    def _select(self, label: Label | None) -> None:
        self._label = label
        self._former = label if label and label.rank_count != len(self._peers.ranks) else None

    def _still_pinned(self) -> list[Label]:
        return [label for label in self._pinned if not self._released or label > self._released]

    def _is_routine(self, draft: Draft | None) -> bool:
        """Return whether this rank can copy its usual slots, and spare the host a wait for the digests."""
        if draft is None or self._usual is None or self.has_failed:
            return False
        if not (draft.defers or any(map(has_streams, draft.tensors))):
            return False
        return not self._arena.growth_bytes(draft.sizes[slot] for slot in self._usual)

    def _choose_buddies(self, draft: Draft, digests: Sequence[Digest]) -> None:
        weights = _unsorted(digests, draft.order)[: len(draft.weights)]
        fingerprint = digest_of(len(weights), memoryview(b"".join(weights)))
        self._pairing = self._peers.ask(fingerprint, partial(plans.pair, self._rank_info))
        self._paired_for = draft.weights

    def _plan(self, draft: Draft, digests: list[Digest], copied: set[int] | None) -> _Plan | None:
        """Settle with the other ranks who stores what. Return None if a blob that is needed was not ``copied``.

        Args:
            digests: the digest of each slot, or ``LEFT_OUT``.
            copied: the slots that have a good copy, or None if any slot can still be copied.

        Raises:
            TooLittleMemory: a node has no room for the plan.
            Spoiled: the weights have been spoiled.
            CollectiveBroken: one of the script's own collectives has failed, so its state may be garbage.
        """
        # The digests have arrived, so all earlier collectives have ended. An abort ends one without a result.
        if error := torch_compat.error_in_groups():
            raise CollectiveBroken(f"NCCL error in a process group of the script: {error}")
        held = self._arena.held
        usual = {slot for slot in self._usual or () if digests[slot] != LEFT_OUT}
        outline = draft.outline(captured := _unsorted(digests, draft.order))
        (outline_digest,) = digests_of([torch.frombuffer(outline, dtype=torch.uint8)])
        slots = {
            digests[slot]: slot
            for slot in (*range(len(digests)), *usual)
            if draft.sizes[slot] and digests[slot] != LEFT_OUT
        }
        sizes = {outline_digest: len(outline)} | {key: draft.sizes[at] for key, at in slots.items()}
        frozen = {key for key, at in slots.items() if not held and draft.order[at] in draft.frozen}
        offer = Offer(sizes, held, {digests[slot] for slot in usual}, frozen)
        own, transfers = placement.place(self._peers, self._pairing, offer)
        large, contents = {}, {}
        for digest in own.blobs - held:
            if digest == outline_digest:
                contents[digest] = memoryview(outline)
            elif sizes[digest] < ROW_BYTES:
                contents[digest] = self.copies.digests.contents(slots[digest])
            else:
                large[digest] = slots[digest]
        unreserved = {*large.values(), *usual} if copied is None else ()
        new = [
            *((digests[slot], draft.sizes[slot]) for slot in unreserved),
            *((digest, len(data)) for digest, data in contents.items()),
        ]
        guests = [blob for wanted in transfers.receives.values() for blob in wanted.items()]
        needed = self._arena.growth_bytes((size for _, size in new), (size for _, size in guests))
        if not held:  # the next snapshot is written beside this one
            pieces = *own.pieces.values(), *transfers.holding.pieces.values()
            frozen = {digest for piece in pieces for digest in piece.frozen}
            needed += sum(size for digest, size in (*new, *guests) if digest not in frozen)
        missed = set() if copied is None else {*large.values()} - copied
        if self._usual is not None:
            self._usual |= missed
        shortage = self._peers.team.ask(needed, _shortage)
        reading = soundness.reading_of(
            self._rank_info.rank, self.copies.not_finite(), captured, draft.replicas
        )
        is_missed, reading, shortage, piece_count = self._peers.agree(
            (bool(missed), reading, shortage, len(own.pieces)), _verdict
        )
        if not self.soundness.accepts(draft.step, reading):
            raise Spoiled("Its weights are spoiled.")
        if shortage:
            raise TooLittleMemory(*shortage)
        label = self._new_label(draft.step, piece_count)
        stored = (slots[digest] for digest in own.blobs & slots.keys())
        changing = [draft.sizes[at] for at in stored if draft.order[at] not in draft.frozen]
        return None if is_missed else _Plan(label, own, transfers, large, contents, changing)

    def _prepare(self, sizes: Collection[int]) -> bool:
        """Begin to get the memory for new blobs if the node has room for those of all its ranks, and return whether."""
        arena = self._arena
        needed = arena.growth_bytes(sizes) * len(self.network.team)
        if needed >= WORTH_BYTES and needed > _room_bytes():
            return False
        return self.copies.preparation.start(arena.own_bytes_with(sizes), self._device)

    def _new_label(self, step: int, piece_count: int) -> Label:
        rank_info = self._rank_info
        return Label(rank_info.generation, self._serial, step, len(rank_info.nodes), piece_count)

    def _reserve(self, slots: Collection[int], sizes: Sequence[int]) -> dict[int, Tensor]:
        for slot in slots:
            self._arena.allocate(_placeholder(slot), sizes[slot])
        return {slot: _view(self._arena, _placeholder(slot)) for slot in slots}

    def _store(self, plan: _Plan) -> None:
        """Commit this rank's share of its node's blobs, whose copies have arrived."""
        for digest, slot in plan.slots.items():
            self._arena.rename(_placeholder(slot), digest)
        for digest, data in plan.contents.items():
            self._arena.allocate(digest, len(data))[:] = data
        self._arena.record(plan.label, plan.own)

    def _in_background(self, finish: Callable[[], _Plan | None]) -> None:
        began_s = time.monotonic()
        try:
            with self.network.in_time():
                self.copies.wait(self.network.links.check)
            plan = finish()
            self._arena.retain(self._label, self._former, *self._still_pinned())
            if plan is not None:
                self.sending_s = time.monotonic() - began_s
                if not self._has_stored:  # the second lies beside it
                    self._has_stored = True
                    self._prepare(plan.changing)
        except BaseException as error:
            self.network.links.abort(str(error))  # or the other ranks would wait for this one
            raise

    def _finish_routine(self, draft: Draft) -> _Plan | None:
        digests, plan = self.copies.digests.result(), None
        copied = (self._usual or set()) - draft.gradients - self.copies.torn(digests)
        if draft.gradients and self._drops.have_come():
            digests = [LEFT_OUT if at in draft.gradients else one for at, one in enumerate(digests)]
        # The next snapshot reports the problem, if it lasts.
        with suppress(TooLittleMemory, Spoiled):
            plan = self._plan(draft, digests, copied)
        self.has_failed = plan is None
        return None if plan is None else self._finish(plan)

    def _finish(self, plan: _Plan) -> _Plan:
        arena = self._arena
        if plan.label not in arena.snapshots:
            self._store(plan)
        homes = dict.fromkeys(plan.own.blobs, arena)
        self._exchange(plan.label, plan.transfers, homes, are_guests=True)
        self._label = plan.label
        return plan

    def _exchange(
        self, label: Label, transfers: Transfers, homes: dict[Digest, Arena], *, are_guests: bool
    ) -> None:
        """Run the transfers, and wait until all ranks have committed their blobs."""
        sends, receives, holding = transfers
        self._peers.move(
            {rank: [homes[key].buffer(key) for key in keys] for rank, keys in sends.items()},
            {
                rank: [self._arena.allocate(*blob, is_guest=are_guests) for blob in sizes.items()]
                for rank, sizes in receives.items()
            },
        )
        if holding.blobs or holding.pieces:
            self._arena.record(label, holding)
        self._peers.barrier()

    def _homes(self) -> dict[Digest, Arena]:
        """Return the arena of each blob on this node."""
        for arena in self._beside:
            arena.reload()
        return {digest: arena for arena in (*self._beside, self._arena) for digest in arena.held}

    def _allow_for(self, rank_bytes: int) -> None:
        """Extend the timeouts by the time in which a node handles that much for each of its ranks."""
        network = self.network
        network.busy_bytes = max(network.busy_bytes, rank_bytes * len(network.team))

    def _own_outline(self, label: Label) -> Digest | None:
        rank = self._rank_info.rank
        holdings = (arena.snapshots.get(label) for arena in (self._arena, *self._beside))
        pieces = (piece for held in filter(None, holdings) for piece in held.pieces.values())
        return next((piece.outlines[rank][0] for piece in pieces if rank in piece.outlines), None)

    def _trained_blobs(self, label: Label) -> Collection[Digest]:
        """Return the blobs of this rank's models and optimizers, or none if this node has no intact outline."""
        homes, digest = self._homes(), self._own_outline(label)
        if digest is None or digest not in homes:
            return ()
        outline = _view(homes[digest], digest)
        return trained_blobs(outline) if digests_of([outline]) == [digest] else ()

    def _drop_damaged(self, label: Label, but_for: Collection[Digest]) -> None:
        arena = self._arena
        held = arena.snapshots[label].blobs if label in arena.snapshots else set()
        blobs = [*held.difference(but_for)]
        digests = digests_of([_view(arena, digest) for digest in blobs])
        if damaged := {digest for digest, now in zip(blobs, digests, strict=True) if digest != now}:
            arena.drop(damaged)

    def _open_arenas(self) -> tuple[Arena, list[Arena]]:
        """Open this rank's in-memory snapshot file and those of the node's other ranks, creating missing ones."""
        index, count = self.network.team.index(self._rank_info.rank), len(self.network.team)
        if index == 0:
            _, files = keepers.ask(self._directory, self._rank_info.rank)
            arenas = [*map(Arena, files), *(Arena.create() for _ in range(count - len(files)))]
            for number, extra in enumerate(arenas[count:]):
                arenas[number % count].absorb(extra)
            keepers.hand_over(self._directory, [arena.descriptor for arena in arenas[:count]])
            for arena in arenas:
                arena.close()
        self._peers.team.barrier()
        arenas = [*map(Arena, keepers.ask(self._directory, self._rank_info.rank)[1])]
        return arenas.pop(index), arenas


def _view(arena: Arena, digest: Digest) -> Tensor:
    return torch.frombuffer(arena.buffer(digest), dtype=torch.uint8)


def _device_among(tensors: Sequence[Tensor]) -> torch.device | None:
    return next((tensor.device for tensor in tensors if has_streams(tensor)), None)


def _placeholder(slot: int) -> bytes:
    return b"slot %d" % slot


def _unsorted(digests: Sequence[Digest], order: Sequence[int]) -> list[Digest]:
    """Return the digests of the slots in the order of the captured tensors."""
    return [digest for _, digest in sorted(zip(order, digests, strict=True))]


def _largest(values: list[Any]) -> Any:
    """Return the maximum of each place in some tuples."""
    return tuple(map(max, zip(*values, strict=True)))


def _shortage(needs: list[int]) -> list[tuple[int, ...]]:
    """Return for each rank of a node its needed and free bytes if it is short of memory, and else nothing."""
    if needed := sum(needs):
        room = _room_bytes()
        if needed > room and DIRECTORY in os.environ:  # a snapshot comes before a warm process
            revoke_all(Path(os.environ[DIRECTORY]).parent)
            room = _room_bytes()
        if needed > room:
            return [(needed, room)] * len(needs)
    return [()] * len(needs)


def _room_bytes() -> int:
    limits = capacity()
    free = limits.memory_bytes - memory_in_use(limits)
    # A control group's limit may exceed what the host has left.
    return min(free, meminfo().get("MemAvailable", free)) - int(limits.memory_bytes * RESERVE_SHARE)


def _verdict(
    verdicts: list[tuple[bool, Reading, tuple[int, ...], int]],
) -> tuple[bool, Reading, tuple[int, ...], int]:
    misses, readings, shortages, piece_counts = zip(*verdicts, strict=True)
    return any(misses), soundness.merged(readings), max(shortages), sum(piece_counts)
