"""Benchmarks that compare DistroML with a baseline on the same machine: ``python -m bench NAME``.

Machine speed drifts, so DistroML and the baseline (``peer`` in the code) run in turns and are compared by ratio. A
benchmark consists of named parts, each of which returns rows of the result table.

``table`` defines the rows and their JSON, and ``processes`` starts and stops the measured processes. ``ours`` and
``torchrun`` are the two sides of a training run, and ``torchrun_ddp`` is the baseline's script. ``starts`` and
``spine`` measure basic costs. ``heartbeats`` and ``barrier`` measure the control plane, for which ``control_plane``
starts a real leader (``leader_process``) and simulated agents (``agents_process``). ``players`` sends commands to such
subprocesses.
"""
