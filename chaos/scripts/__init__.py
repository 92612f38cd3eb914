"""The code of the script jobs: typical training scripts that also record evidence for the checkers.

``chaos.shipping`` uploads this package. It runs in a job's directory, so it must import nothing else from ``chaos``.
"""
