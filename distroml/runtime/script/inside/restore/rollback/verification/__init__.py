"""Checks whether a snapshot's weights are sound, and whether a resume repeats what the lost processes did around it.

A ``verifier`` takes ``digests`` of batches and weights, keeps them in ``records`` that outlive it, and has ``verdicts``
compare them with those of the lost process. No result changes what the script does.

``soundness`` judges the weights of each snapshot. If they are spoiled, ``repeats`` takes the ranks back once, and ``origins``
follows their steps.
"""
