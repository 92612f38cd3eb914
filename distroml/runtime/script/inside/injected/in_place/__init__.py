"""Startup code for recovery in place: loading it, and protecting files from a replacement process's setup."""
