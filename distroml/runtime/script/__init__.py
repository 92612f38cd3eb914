"""Support for running users' own scripts as ranks: their environment, processes and progress.

A worker that runs a script stays alive while the script restarts, and the agent treats it like any other worker. Code
that knows how a training step works belongs in ``training``.
"""
