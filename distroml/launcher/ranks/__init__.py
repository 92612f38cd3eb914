"""Management of the local ranks: their number, commands, log files and shutdown."""
