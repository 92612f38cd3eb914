"""A script's training state, whichever way restores it.

The ``inventory`` lists it. ``capture`` reads and writes tensors, ``variables`` the script's variables, ``loaders`` the
position in the data, and ``logs`` the ends of log files. ``edits`` compares two starts.
"""
