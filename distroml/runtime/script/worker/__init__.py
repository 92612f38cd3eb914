"""The worker that runs a script: its environment, processes and progress. The agent treats it like any other worker.

It imports no torch. From ``inside`` it takes only the names and formats that both processes must agree on.
"""
