"""Starts the features whose code is spread over the lower layers. ``features`` points to these functions and classes."""
