"""Warm recovery of a script's own loop: no process restarts, and all load the memory snapshot at a step boundary.

The script's process groups can detach from the other ranks, and then answer at once with stand-ins. A survivor finishes
its broken step that way, and a standby process rehearses. See README.md for the design.
"""
