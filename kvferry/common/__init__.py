"""Helpers that all components share and that are not API: logs, options, tracing, the terminal and the like."""
