"""Pins and lists a sidecar's prompts, and evicts the others from memory."""

from kvferry.control import Acquire, ListPrompts, PinPrompt
from kvferry.proto.codec import api
from tests.kvstore.daemon.conftest import POOL


def pin(worker, keys, kind):
    return worker.sidecar.call(api.PIN_PROMPT, PinPrompt(keys[-1].hex()[:10], kind), POOL)


def list_prompts(worker, **options):
    listed = worker.sidecar.call(api.LIST_PROMPTS, ListPrompts("", 0, **options), POOL).prompts
    return {each.key: (each.blocks, each.pin) for each in listed}


def flush_memory(worker, num_blocks=32):
    worker.call(api.ACQUIRE, Acquire("big/prefill", (), num_blocks))
    worker.call(api.RELEASE, "big/prefill")
