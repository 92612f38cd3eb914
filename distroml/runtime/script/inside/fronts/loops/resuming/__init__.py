"""Brings a script through its marked loops to the place of a snapshot, from its top or from a discarded step.

1. Each outer loop skips to its saved item. Small variables and random generators get the values with which that round
   began, and the script's own code for the top of an epoch runs.
2. At the loop of the snapshot, the variables get the values that they had before its first item. Those that the body
   changes get the snapshot's values instead, because a wrapper may print them.
3. The iterable is pulled forward. A loader skips by index only if its wrappers were seen to take the same number of
   batches for each item, and to let go of them.
4. The snapshot is loaded.
"""
