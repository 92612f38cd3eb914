"""The state machine's command handlers: one pure function per command, one module per topic."""
