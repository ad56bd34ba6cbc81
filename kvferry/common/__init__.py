"""Helpers that all components share and that are not API, such as logging, tracing, metrics and terminal output.

An *option* is a setting that a flag, an environment variable or a TOML file can supply. Read ``options.py`` first, because every
command starts there. ``protocol`` has the messages on which routers, sidecars and engines must agree, and ``prefixes`` the
keys and hashes by which they identify cached prompts.
"""
