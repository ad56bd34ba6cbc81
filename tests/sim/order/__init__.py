"""Fleets of up to 40 sidecars that exchange changes and floors in simulated time, without pools or clients."""
