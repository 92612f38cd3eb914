"""Checkpoint format, writing, reading, committing and replication.

Nothing in this package imports torch: it treats a shard as named byte ranges. ``checkpointing.checkpointer`` converts
between those ranges and tensors.

A checkpoint exists only once it is committed, since any rank can die halfway:

1. Each rank copies its share of the state at a step boundary. Training waits only for this copy.
2. Background threads hash, write and sync the copy as one safetensors file, the rank's *shard*. Nothing is pickled.
3. When all shards are durable, the leader writes the manifest.
4. The leader proposes ``CommitCheckpoint`` with the manifest's hash. This log entry is the commit.

Nothing is overwritten: a retry uses other names. A failed write loses a checkpoint, but never stops training. Files are
deleted only after the log has dropped their checkpoint, and the state machine rejects any commit that could depend on
deleted files.
"""
