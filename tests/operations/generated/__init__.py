"""Operations that each work alone, combined at random on real nodes with a pool.

``plans`` draws the steps from a seed, ``site`` has the machines, and ``trial`` carries the steps out. After each one, chaos's
checker ``results_kept`` judges what disks, store and provider really have.

A seed reproduces the actions, but not their timing. ``--steps`` plays a sequence of your own. To add an action, add a
method to ``Trial`` and a weight in ``plans``. This changes the sequences that existing seeds produce.
"""
