"""The code that script jobs ship: training scripts as people write them, which also write down what they find.

It runs in a job's folder, so it imports nothing else of ``chaos``. What submits it is ``chaos.shipping``.
"""
