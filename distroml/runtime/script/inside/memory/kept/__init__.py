"""A script's part in keeping its state beyond the run.

Another process writes the state, since it must also do so when the script is dead. ``wire`` is the protocol with that
process, and ``requests`` finds the step at which all ranks take the snapshot that it asks for. ``signals`` lets a
signal wait for that step, and ``loading`` brings a kept state back. See docs/architecture/kept-state.md.
"""
