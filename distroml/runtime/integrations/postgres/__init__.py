"""The archive: a copy of all runs in PostgreSQL, for analysis and for retention after jobs are deleted.

Every voter computes how each log entry changed a run (``changes``), stores that on its own disk (``outbox``), and
writes it when the database is available (``archiver``). No single writer is elected, because a voter that caught up
from a Raft snapshot has missed entries. ``writing`` makes repeated and late writes harmless.
"""
