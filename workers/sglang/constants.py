"""Strings that the plugin and its backends share. Any SGLang process can import this module."""

BACKEND = "kvferry"
EARLIER_OUTPUT = "kvferry_earlier_output"
"""The key in ``custom_params`` under which an API server passes a resumed stream's ``Output`` to the scheduler, as JSON."""
OFFER = "kvferry_offer"
"""The key in ``custom_params`` that tells a migrating request's new instance where to fetch its KV from the old one.

Its value is an ``Offer`` as JSON.
"""
MOVE = "kvferry_move"
"""The key in ``custom_params`` that marks a request which is migrating here from another instance.

The scheduler may refuse such a request for lack of room, because it is still running on the other instance.
"""
NAME_THE_WEIGHTS = "Pass the same new weight_version with each weight update, and --weight-version without checkpoint files."
REQUESTED_ABORT = "Aborted by AbortReq"
"""During a hand-off, SGLang reports ``/abort_request`` with this in its message, and with status 500."""
MEMORY_RELEASED = "released"
"""The ``ServerFlag`` that is set from ``/release_memory_occupation`` until all memory is back."""

FILE_FORMATS = ("auto", "fastsafetensors", "runai_streamer", "safetensors")
"""The values of ``--load-format`` that read a Hugging Face checkpoint's safetensors files."""

START_ONLY_FORMATS = frozenset(
    {"bitsandbytes", "expert_pack", "gguf", "ipc_cache", "remote", "remote_instance", "runai_streamer", "sharded_state"}
)
"""The values of ``--load-format`` with which SGLang cannot reload a checkpoint. The plug-in replaces the loader of ``dummy``."""
