"""Chaos for continuing: a run with ``--state-dir`` ends, the user changes things, and starts it again.

``plans`` draws a chain of such links from a seed, and ``composer`` writes its project. ``play`` carries it out in a
``site``, one of its ``starts`` at a time, and then lets the ``oracle`` train the same steps under torchrun. ``checkers``
judge the ``records`` of both without any knowledge of how DistroML works.
"""
