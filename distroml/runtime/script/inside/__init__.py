"""What runs inside a script's own interpreter, before the script does: it counts steps, and holds a standby process back.

That interpreter may be any Python from 3.8 on, without DistroML. So these modules import only the standard library and each
other, and are loaded under a name of their own (``startup/sitecustomize.py``). Decisions belong to the worker.
"""
