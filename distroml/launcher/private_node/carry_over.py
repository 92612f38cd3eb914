"""Moves a private node into the cluster that revives its run, together with its job and its workers.

The supervisor calls this before each start of the node. Every step can be repeated after a crash.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.common.decoders import decode_msgpack
from distroml.common.files import write_durably
from distroml.consensus.disaster_recovery.refounding import refound
from distroml.consensus.state import encode_state
from distroml.node.config.checked import NodeConfig
from distroml.node.disaster_recovery.stopped_log import stopped_log
from distroml.runtime.agent.identity import move_to_cluster, read_record


class _Inheritance(Struct, frozen=True):
    """The newest replicated state that this node had in an earlier cluster."""

    index: int
    term: int
    state: bytes


def carry_over(config: NodeConfig) -> None:
    """Prepare the data directory for the cluster that ``config`` names, if it belongs to an earlier one.

    The new cluster's founder starts its log from the old state. Any other node starts with a blank log, and keeps the
    old state in case the founder is lost before it has sent its own.
    """
    directory, cluster_id = config.data_dir, config.settings.cluster_id
    log, inheritance, scratch = (
        directory / "raft",
        directory / "inheritance",
        directory / "raft.tmp",
    )
    shutil.rmtree(scratch, ignore_errors=True)
    if (record := read_record(directory)) and record.cluster_id != cluster_id:
        if log.exists():
            _keep_state(config, record.cluster_id, inheritance)
            shutil.rmtree(log.rename(scratch))
        move_to_cluster(directory, cluster_id)
    if list(config.voters) == [config.name] and inheritance.exists() and not log.exists():
        old = decode_msgpack(inheritance.read_bytes(), type=_Inheritance)
        scratch.mkdir(0o700)
        refound(
            scratch,
            cluster_id=cluster_id,
            name=config.name,
            index=old.index,
            term=old.term,
            state=old.state,
            after_timeline=0,
        )
        scratch.rename(log)


def _keep_state(config: NodeConfig, cluster_id: str, path: Path) -> None:
    log = stopped_log(replace(config, settings=replace(config.settings, cluster_id=cluster_id)))
    if log and log.state.jobs:
        state = encode_state(replace(log.state, index=log.last_index))
        kept = _Inheritance(log.last_index, log.last_term, state)
        write_durably(path, msgspec.msgpack.encode(kept), mode=0o600, overwrite=True)
