"""From a data set, a loader or a stream to the batches of each rank, in the one order of the run.

The order itself is arithmetic and belongs to ``datasets.order``.
"""
