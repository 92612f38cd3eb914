"""Collectives as data: what a rank sends, how it travels within one generation, and the results that are kept."""
