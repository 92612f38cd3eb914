"""One sum of gradients for all ranks, bitwise identical: buckets, their order, and how they travel.

How bytes reach another rank belongs to ``training.communication``, what an optimizer makes of the sum to the step.
"""
