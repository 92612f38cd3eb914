"""Preservation of a script's log files through a recovery in place.

At each step boundary a rank flushes its logs, and sends their end positions to the other ranks. A replacement process
rewinds each file to that position before it replays the step, so that no line is missing or duplicated. Where that is
impossible, the job's log names the file.
"""
