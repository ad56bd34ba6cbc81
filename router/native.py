"""Exposes the router's parts of the native core, its prompt parser and its stream relay, which native.pyi describes.

Each name is None if the core is not in use.
"""

from kvferry.native import core

prompts = getattr(core, "prompts", None)
Prompt = getattr(prompts, "Prompt", None)
Relay = getattr(core, "Relay", None)
