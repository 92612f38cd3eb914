"""A script's part in keeping its state beyond the run.

Another process writes the state, since it must also do so when the script is dead. ``wire`` is the protocol with that
process, and ``requests`` finds the step at which all ranks take the snapshot that it asks for. ``signals`` lets a
signal wait for that step, and ``loading`` brings a kept state back.

The ranks pin a snapshot until the writer releases it, and take further ones beside it. An arena may therefore grow from
two copies of the state to three.

Slurm and systemd signal all processes at once, so each rank holds signals until the agreed boundary. The script's own
handler then runs at that boundary on all ranks, since it may make a collective. No snapshot is taken for a while after
that, because it could hold the script's decision to stop.
"""
