"""Stored marks: loops that a drill has proved, and that are marked when their code is imported. No source file changes.

``file`` is the format, ``rewriting`` changes a module's syntax tree, and ``process`` does that in a script's process.
"""
