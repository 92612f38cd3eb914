"""``python -m distroml.demo``: three local nodes train on real data, survive two faults, and finish.

``story`` runs the scenario, ``progress_timeout`` bounds its waits, ``report`` checks and prints the results, and
``leftovers`` cleans up.
"""
