"""Preservation of a script's log files through a recovery in place.

At each step boundary a rank flushes them, and records in its note where each ends. A newcomer rewinds each file to that
position before it replays the step, so that no line is missing or duplicated. Where that is impossible, the job's log
names the file.
"""
