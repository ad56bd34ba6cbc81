"""Exposes the router's parts of the native core, its prompt parser and its stream relay, which native.pyi describes."""

from kvferry.native import core

prompts = core.prompts
Prompt = prompts.Prompt
Relay = core.Relay
