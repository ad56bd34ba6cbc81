"""Strings that the plugin and its backends share. Any SGLang process can import this module."""

__all__ = ["BACKEND", "EARLIER_OUTPUT", "NAME_THE_WEIGHTS", "OFFER"]

BACKEND = "kvferry"
EARLIER_OUTPUT = "kvferry_earlier_output"
"""The key in ``custom_params`` under which an API server passes a resumed stream's ``Output`` to the scheduler, as JSON."""
OFFER = "kvferry_offer"
"""Likewise for the ``Offer`` of the instance that the stream is leaving."""
MOVE = "kvferry_move"
"""Is in ``custom_params`` if the request still runs there, so that the scheduler may refuse it for lack of room."""
NAME_THE_WEIGHTS = "Pass the same new weight_version with each weight update, and --weight-version without safetensors files."
