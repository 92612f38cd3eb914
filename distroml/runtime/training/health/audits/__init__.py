"""Audits, which detect miscalculations by recomputing sampled steps and steps with NaN or infinity."""
