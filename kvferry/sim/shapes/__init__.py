"""Reads the sizes that determine a model's speed and memory from its ``config.json``. Read ``shape.py`` first."""
