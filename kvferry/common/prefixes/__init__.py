"""Identifies the prefixes of prompts, in the same way in routers, engines and sidecars.

``prompt_keys`` and ``lookahead_keys`` compute the keys of blocks in the store. ``prefix_hashes`` computes the hashes under which
routers know the blocks in an engine's own cache, and ``mirror`` tracks which of those an engine has.
"""
