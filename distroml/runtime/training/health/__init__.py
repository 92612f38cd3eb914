"""Checks for failures that do not crash: corrupt states, miscalculations, spikes of the loss and slow ranks."""
