"""Code injected into a script's interpreter at startup, to count steps and hold back standby processes.

That interpreter may be any Python from 3.8 on, without DistroML. So these modules import only the standard library and each
other, and are loaded under a name of their own (``startup/sitecustomize.py``). Decisions belong to the worker.
"""
