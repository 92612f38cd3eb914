"""Health checks for silent failures: corrupt state, miscalculations, loss spikes and slow ranks."""
