"""Patches a prefill scheduler to send a prompt's HiCache hit to the decode instance while it computes the rest of the prompt.

HiCache loads a hit from host memory to the GPU asynchronously, and SGLang's own KV senders cannot wait for that load. SGLang
therefore sends cached prefixes ahead of the forward pass only if no request of the batch loads one. kvferry's senders can wait
for the load's device event, so this patch lifts the restriction.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from kvferry.workers.device.base import DeviceEvent
from kvferry.workers.engine_check import intercept


def send_loaded_prefixes(scheduler: Any) -> None:
    """Patch a prefill scheduler to start sending a cached prefix before the forward pass, even if HiCache is still loading it.

    The sender waits for the device events of the HiCache loads before it copies the pages.
    """
    intercept(scheduler, "maybe_send_cached_prefix", partial(_send_prefix, scheduler))


def list_load_events(tree: Any) -> list[DeviceEvent] | None:
    """Return the completion events of all HiCache loads that may still write device pages, or None if some are unknown."""
    controller = getattr(tree, "cache_controller", None)
    if controller is None or controller.load_queue or getattr(tree, "linker", None) is not None:
        return None
    return [each.finish_event for each in controller.ack_load_queue]


def _send_prefix(scheduler: Any, send: Callable[..., None], /, req: Any, allow_send: bool = True) -> None:
    sender = req.disagg_kv_sender
    events = list_load_events(scheduler.tree_cache)
    # Fall back to SGLang's unpatched behavior if the sender cannot wait for HiCache's host-to-device loads. That is so if their
    # completion events are unknown, and for health checks, which use SGLang's fake sender.
    if events is None or not hasattr(sender, "load_events"):
        send(req, allow_send=allow_send)
        return
    host_hit_length = req.host_hit_length
    # SGLang sends a cached prefix to the decode instance before the forward pass, but leaves out the tokens that HiCache loads
    # from host memory. Set host_hit_length to 0 during the call, so that it sends those too.
    req.host_hit_length = 0
    sender.load_events = events
    try:
        send(req, allow_send=True)
    finally:
        req.host_hit_length = host_hit_length
        sender.load_events = ()
