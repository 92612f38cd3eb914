"""Recovers the state of an adapter job when it is sharded into pieces over the ranks.

The ranks resume from the newest step of which every piece has a holder. Otherwise each rank reads its own regions of a
checkpoint. No rank drops a piece before all have received their new ones, so an interrupted transfer loses nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from distroml.common.host.memory import own_memory
from distroml.model import Checkpoint
from distroml.model.layout.pieces import COMMON, Layout
from distroml.model.layout.recovery_plan import (
    Expected,
    FromPeers,
    RecoveryPlan,
    Saved,
    plan_recovery,
)
from distroml.model.layout.versions import Holding, moves_to
from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.reader import read_manifest
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.user_code import check_unchanged
from distroml.runtime.training.checkpointing.checkpointer import (
    check_same_model,
    model_of,
    read_regions,
    shapes_of,
)
from distroml.runtime.training.checkpointing.former_names import present_name
from distroml.runtime.training.communication.rendezvous import NoStateHolder
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.recovery.holdings import Handover, disputed_among, losing_a_witness
from distroml.runtime.training.recovery.state_transfer import ReceivedState
from distroml.runtime.training.recovery.transfer import gather_values, send_pieces
from distroml.runtime.training.state.modules.model_state import cache_paths
from distroml.runtime.training.state.serialization import contents_of, with_model
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.strategies.sharding.base import ShardedStrategy
from distroml.runtime.worker.recovery import StateRecovery
from distroml.runtime.worker.startup.initial_pieces import initial_pieces
from distroml.runtime.worker.startup.settings.continuation import Continuation

MAX_NAMED_RANKS = 8


class ShardedRecovery(StateRecovery):
    """One rank's part in recovering the sharded state of an adapter job."""

    @property
    def _layout(self) -> Layout:
        return self._prepared.strategy.rank_context.layout

    def _model_sha256(self) -> bytes:
        built = self._prepared.fresh.built
        assert built is not None
        return built.model.sha256

    def _plan(self, saved: Saved | None, expected: Expected) -> RecoveryPlan:
        prepared = self._prepared
        if prepared.adapter.spec.init_from and prepared.run is None:  # while the model is whole
            prepared.outline = prepared.strategy.outline(prepared.fresh)
        holdings = gather_values(self._group, self._holding(), Holding)
        memories = [
            status.memory(holding) for status, holding in zip(self._statuses, holdings, strict=True)
        ]
        return plan_recovery(memories, self._layout, saved, expected=expected)

    def _holding(self) -> Holding:
        prepared = self._prepared
        pieces = {step: list(copies) for step, copies in prepared.strategy.kept.items()}
        if prepared.run is not None:
            step = prepared.run.state.step
            pieces[step] = sorted({COMMON, *self._pieces_at(step)})
        return Holding(pieces, prepared.former, prepared.began_step)

    def _pieces_at(self, step: int) -> dict[int, StateBlob]:
        """Return this rank's pieces of ``step``, preferring live ones to stored copies."""
        run, strategy = self._prepared.run, self._prepared.strategy
        live = strategy.give(run.state) if run is not None and run.state.step == step else {}
        return strategy.kept.get(step, {}) | live

    def _load_parts(
        self,
        common: ReceivedState | None,
        pieces: Mapping[int, StateBlob],
        continuation: Continuation | None = None,
    ) -> None:
        """Load the common part, if given, and this rank's pieces of the new layout. Drop all other pieces.

        Raises:
            NoStateHolder: this rank cannot roll back. A state omits values that are unchanged since the model was
                built, such as a target network before its first update, and only a new adapter can recreate them.
        """
        strategy, run = self._prepared.strategy, self._ensure_run()
        rolls_back = common is not None and common.step < run.state.step
        restored = contents_of(common.blob) if common else set()
        if common is not None:
            run.take(strategy, *common)
        if continuation is not None:  # first, since servers copy the optimizers with their pieces
            continuation.apply(strategy, run)
        strategy.kept.clear()
        local_pieces = self._layout.held_by(self._group.rank)
        strategy.take(run.state, {piece: pieces[piece] for piece in local_pieces})
        if rolls_back and (newer := contents_of(run.blob(strategy)) - restored):
            self._prepared.needs_rebuild = True
            raise NoStateHolder(
                f"it must rebuild its model to roll '{min(newer)}' back to step {run.state.step}"
            )

    def _free_memory(self, *, keeps_pieces: bool) -> None:
        """Free the memory that incoming pieces replace: a new process's whole model, or unusable pieces."""
        strategy, run = self._prepared.strategy, self._prepared.run
        if not isinstance(strategy, ShardedStrategy):
            return
        if run is None:
            strategy.drop_first_weights()
        elif not keeps_pieces:
            strategy.drop_pieces(run.state)
        if not keeps_pieces:
            own_memory.release_unused()  # a checkpoint is not read into the heap

    # --- from the ranks ----------------------------------------------------------------------------------------

    def _from_peers(self, plan: FromPeers) -> str:
        strategy, step, behind, moves = self._prepared.strategy, plan.step, plan.behind, plan.moves
        self.is_source = plan.source == self._group.rank
        common = self._transfer_common(step, plan.source, behind, min(step, self._oldest_step()))
        pieces = self._pieces_at(step)
        self._free_memory(keeps_pieces=True)
        arrived = send_pieces(self._group, moves, pieces, self._delivery)
        # Store the pieces first: their senders may pass the barrier and drop them even if it fails here.
        strategy.kept.setdefault(step, {}).update(arrived)
        copied = {(COMMON, rank) for rank in behind} | {(move.piece, move.target) for move in moves}
        self.handover = Handover(copied, self._meet_and_compare(plan, pieces))
        self._load_parts(common, pieces | arrived)
        return _format_ranks(sorted({plan.source, *(move.source for move in moves)}))

    def _meet_and_compare(
        self, plan: FromPeers, pieces: Mapping[int, StateBlob]
    ) -> tuple[tuple[int, ...], ...]:
        """Wait for all ranks, and return the groups of survivors whose copies of a piece differ.

        Only pieces that a holder is about to drop are compared, because later health checks cannot see that copy.
        """
        spec, replicas = self._prepared.adapter.spec, self.replicas
        is_on = self._join.health is not None and spec.health.compare_every_n_steps != 0
        can_compare = is_on and replicas.round_alike and not replicas.have_drifted
        leaving = losing_a_witness(self._layout, plan.held) if can_compare else set()
        if not leaving:
            self._group.barrier()
            return ()
        local_pieces = leaving.intersection(plan.held[self._group.rank])
        return disputed_among(self._group, {piece: pieces[piece] for piece in local_pieces})

    def _transfer_common(
        self, step: int, holder: int, behind: list[int], since_step: int
    ) -> ReceivedState | None:
        """Send the common part of ``step`` to the ranks ``behind``, and return it on those ranks only.

        The holder itself is among them if it must roll back.
        """
        rank, strategy = self._group.rank, self._prepared.strategy
        others = [peer for peer in behind if peer != holder]
        transfer = self._transfer(holder, others)
        if rank in others:
            return transfer.receive()
        if rank != holder:
            if others:
                transfer.attend()
            return None
        run = self._prepared.run or Run(self._prepared.fresh)
        blob = strategy.kept[step][COMMON] if rank in behind else run.blob(strategy)
        records = [record for record in run.records_since(since_step) if record.step <= step]
        if others:
            transfer.send(self._pack(blob, step, records))
        return ReceivedState(blob, step, records) if rank in behind else None

    # --- from the beginning ------------------------------------------------------------------------------------

    def _from_scratch(self) -> str:
        """Distribute the initial state: the common part from rank 0, and each piece from its owner.

        All copies are then identical, even if ``build_model`` returns different weights on each rank.
        """
        prepared, group, layout = self._prepared, self._group, self._layout
        strategy, start = prepared.strategy, prepared.adapter.spec.init_from
        if isinstance(strategy, ShardedStrategy) and not strategy.has_first_weights:
            prepared.needs_rebuild = True
            raise NoStateHolder(
                "it must rebuild its model, since the state that it was to get is lost"
            )
        file = None if start is None else start.file
        if file is not None:
            say(f"begins with the {strategy.load_weights(prepared.fresh, file)} tensors of {file}")
            self.wait_for_slow_ranks()
        common = self._transfer_common(0, 0, list(range(1, group.world_size)), 0)
        owned = [layout.owned_by(rank) for rank in range(group.world_size)]
        pieces = initial_pieces(strategy, prepared.fresh)
        self.wait_for_slow_ranks()
        pieces |= send_pieces(group, moves_to(layout, owned), pieces, self._delivery)
        self._load_parts(common, pieces)
        return "scratch" if file is None else "a file of weights"

    # --- from a checkpoint -------------------------------------------------------------------------------------

    def _load_checkpoint(self, checkpoint: Checkpoint) -> None:
        prepared, weights_only = self._prepared, self._join.weights_only
        strategy = prepared.strategy
        store = prepared.stores.of(prepared.plan.store_for(checkpoint.store))
        manifest = read_manifest(store, checkpoint)
        is_own = self.is_own(checkpoint)
        if not is_own:
            saved_model = model_of(StateBlob(shapes_of(manifest), {}))
            check_same_model(saved_model, prepared.outline, checkpoint, self._suspects(manifest))
        self._free_memory(keeps_pieces=False)

        def read(piece: int, continuation: Continuation | None = None) -> StateBlob:
            region_of = partial(self._region_of, piece, is_own, continuation)
            blob = read_regions(store, checkpoint, manifest, region_of)
            return blob if is_own else self._adopted(blob)

        common, step = read(COMMON), manifest.step
        continuation = None if is_own else self._continuation(common)
        pieces = {
            piece: read(piece, continuation) for piece in self._layout.held_by(self._group.rank)
        }
        if weights_only:
            fresh, caches = Run(prepared.fresh).blob(strategy), cache_paths(prepared.fresh.model)
            common, step = with_model(fresh, common, caches), 0
        elif is_own:
            check_unchanged(common.values, step)
        elif continuation is not None:
            common = continuation.blob
        pieces = {
            piece: StateBlob(blob.tensors, {}, blob.regions) for piece, blob in pieces.items()
        }
        self._load_parts(ReceivedState(common, step, []), pieces, continuation)
        if not is_own:
            self._adopt_run(manifest)

    def _region_of(
        self,
        piece: int,
        is_own: bool,
        continuation: Continuation | None,
        name: str,
        shape: tuple[int, ...],
    ) -> Region | None:
        """Return the region of a checkpoint tensor to read for ``piece``, or None to skip the tensor."""
        name = name if is_own else present_name(name)
        if continuation is not None and not continuation.needs(name):
            return None
        if self._join.weights_only and piece != COMMON and not name.startswith(MODEL_PREFIX):
            return None
        return self._prepared.strategy.region_of(piece, name, shape)


def _format_ranks(ranks: list[int]) -> str:
    """Format a sorted list of ranks for display, abbreviating a long one as a range."""
    if len(ranks) > MAX_NAMED_RANKS:
        return f"ranks {ranks[0]} to {ranks[-1]}"
    return f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {', '.join(map(str, ranks))}"
