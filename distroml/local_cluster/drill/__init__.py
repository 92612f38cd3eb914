"""``distroml drill``: run a user's command on a copy of its folder with and without a kill, and compare the runs.

``plan`` derives the command, and ``hosts`` starts it. ``runs`` follows one run, and ``trials`` says which runs there are.
``landmarks`` chooses the steps and the kills, ``verdicts`` judges, and ``patch`` finds the loops to mark.
"""
