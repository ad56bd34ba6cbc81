"""Tunes the memory management of the router's process. Read ``collector`` first, and then ``allocator`` and ``huge_pages``."""
