"""The simulated hardware: engines, caches and links. It knows nothing about routing."""
