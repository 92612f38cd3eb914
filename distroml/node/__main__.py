"""``python -m distroml.node`` is ``distroml-node``."""

from distroml.node import main

main()
