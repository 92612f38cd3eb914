"""The archive: a copy of all runs in PostgreSQL, for analysts and for after the cluster has deleted them.

Every voter notes what each log entry did to a run (``changes``), keeps that on its own disk (``outbox``) and writes it
when the database is available (``archiver``). No writer is elected: a voter that caught up by a snapshot has missed entries,
so only all of them together have everything. ``writing`` makes their repeated and late writes harmless.
"""
