"""Strings that the plugin and its backends share. Any SGLang process can import this module."""

__all__ = ["BACKEND", "EARLIER_OUTPUT", "NAME_THE_WEIGHTS", "OFFER"]

BACKEND = "kvferry"
EARLIER_OUTPUT = "kvferry_earlier_output"
"""The key in ``custom_params`` under which an API server passes a resumed stream's ``Output`` to the scheduler, as JSON."""
OFFER = "kvferry_offer"
"""The key in ``custom_params`` of the JSON ``Offer``, which says where to fetch a moving request's KV on its old instance."""
MOVE = "kvferry_move"
"""This key in ``custom_params`` marks a request that still runs elsewhere, and may thus be refused for lack of room."""
NAME_THE_WEIGHTS = "Pass the same new weight_version with each weight update, and --weight-version without safetensors files."
