"""The eviction policy benchmark, which replays request traces."""
