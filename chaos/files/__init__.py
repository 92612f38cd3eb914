"""Chaos for files: scripts that write in many ways must come to no harm under ``distroml-run``.

``plans`` draws a plan from a seed, out of the writers in ``catalog``, and ``composer`` turns it into a script. ``play``
runs that script in a ``site``, kills it, and lets a ``neighbor`` write into its folders. It records what the folders
held at each moment, and ``checkers`` judge those ``records`` without any knowledge of how DistroML works.
"""
