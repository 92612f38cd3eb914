"""What a script's process reveals about itself, as evidence for a verdict on a failure or a warning.

An exception is reported before exit handlers run, but the report alone ends nothing. At a crash, only the crashing
thread's stack is written, since reading other threads could change the fatal signal. A file system is measured as a
save fails, because the script's cleanup frees the space again.
"""
