"""Archived state directories of ``distroml-run``, which every later build must continue from and export."""
