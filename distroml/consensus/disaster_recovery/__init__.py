"""Bootstraps a new Raft log from a backup, or from the state of one surviving voter."""
