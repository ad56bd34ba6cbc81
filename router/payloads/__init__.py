"""Reads and writes the JSON bodies and server-sent events that pass through the router. Pure. Read ``bodies`` first.

``raw`` leaves long values unparsed, ``spliced`` joins buffers without copying them, and ``sse`` frames events.
"""
