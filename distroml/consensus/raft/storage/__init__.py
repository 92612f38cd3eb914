"""Raft's durable state: the write-ahead log and the snapshot in one directory."""
