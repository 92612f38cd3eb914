"""Checks whether a resume repeats what the lost processes did around their snapshot.

A ``verifier`` takes ``digests`` of batches and weights, keeps them in ``records`` that outlive it, and has ``verdicts``
compare them with those of the lost process. No result changes what the script does.
"""
