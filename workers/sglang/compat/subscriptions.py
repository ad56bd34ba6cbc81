"""Wraps each SGLang method that several parts of kvferry need once, and runs their handlers in a declared order.

The order therefore depends neither on which features are on, nor on when each of them starts.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import partial, wraps
from typing import Any
from weakref import WeakValueDictionary

from kvferry.workers.signatures import pass_on_new_arguments


class Subscriber(Enum):
    CORE = auto()
    ROUTED_EXPERTS = auto()
    AUDITS = auto()
    CACHE_FEED = auto()
    FAILOVER = auto()
    MOVES = auto()
    SUSPENSIONS = auto()
    RENDERING = auto()
    VERSIONS = auto()
    TIMING = auto()
    WITHDRAWAL = auto()
    HIT_COUNTS = auto()
    NANS = auto()
    WANTED_WEIGHTS = auto()


ORDER = {
    # The first three remove their own messages, because the others would take them for aborts. A request is suspended
    # in the same iteration in which its move starts, before another step can change its state.
    "process_input_requests": (
        Subscriber.WITHDRAWAL,
        Subscriber.CACHE_FEED,
        Subscriber.MOVES,
        Subscriber.SUSPENSIONS,
        Subscriber.AUDITS,
    ),
    # An audit may set the request's cache key, which the core extends by the adapter's digest. Failover compares that digest.
    # Bad prefixes are known by the complete key.
    "_add_request_to_queue": (
        Subscriber.AUDITS,
        Subscriber.CORE,
        Subscriber.NANS,
        Subscriber.ROUTED_EXPERTS,
        Subscriber.FAILOVER,
    ),
    # Moves may return suspended requests to the batch. The core must count their memory, and failover must check their weights.
    "update_running_batch": (Subscriber.MOVES, Subscriber.CORE, Subscriber.AUDITS, Subscriber.FAILOVER),
    # These act on the result, so the last acts first. A move replaces the receiver that the other two have completed.
    "_create_receiver_and_enqueue": (Subscriber.MOVES, Subscriber.CORE, Subscriber.FAILOVER),
    # The end of a move starts an audit of its pages, which must then be able to keep them.
    "release": (Subscriber.MOVES, Subscriber.AUDITS),
    "retract": (Subscriber.ROUTED_EXPERTS, Subscriber.MOVES, Subscriber.AUDITS),
    # An audit must not see an insertion into the radix cache that is put off for the sake of routed experts.
    "checkpoint": (Subscriber.ROUTED_EXPERTS, Subscriber.AUDITS),
    # A request that is only rendered must not be recorded.
    "generate_request": (Subscriber.RENDERING, Subscriber.FAILOVER, Subscriber.HIT_COUNTS, Subscriber.VERSIONS),
    # Recording a request is not part of its tokenization time.
    "_send_one_request": (Subscriber.TIMING, Subscriber.FAILOVER),
    "_wait_one_response": (Subscriber.HIT_COUNTS,),
    "_result_dispatcher": (Subscriber.WITHDRAWAL, Subscriber.CACHE_FEED, Subscriber.MOVES),
    "run_batch": (Subscriber.NANS, Subscriber.AUDITS, Subscriber.FAILOVER),
    # A request with NaNs must be kept out of the radix cache before an audit reads what the cache has of it.
    "process_batch_result": (Subscriber.NANS, Subscriber.AUDITS),
    "forward": (Subscriber.NANS, Subscriber.WITHDRAWAL),
    "_init_kv_manager": (Subscriber.AUDITS, Subscriber.CORE),
    # The scheduler's manager and each runner's updater have this method. The core must see how every call ends.
    "update_weights_from_disk": (Subscriber.CORE, Subscriber.WANTED_WEIGHTS),
    # This is the constructor of the TokenizerManager.
    "__init__": (Subscriber.CORE,),
}
"""The subscribers of each shared method. The first gets the call, and the last calls SGLang."""


class _Chain:
    """The handlers of one method. They are composed when one is added, so that a call pays for no lookup or loop."""

    def __init__(self, target: object, method: str) -> None:
        self._target = target  # This keeps the target's ID from being reused while the chain exists.
        self._original = getattr(target, method)
        self._call = self._original
        self._handlers: list[tuple[int, Callable[..., Any]]] = []

        @wraps(self._original)
        def dispatch(*args: Any, **kwargs: Any) -> Any:
            return self._call(*args, **kwargs)

        setattr(target, method, dispatch)

    def add(self, position: int, handler: Callable[..., Any]) -> None:
        self._handlers.append((position, pass_on_new_arguments(handler, self._original)))
        call = self._original
        for _, each in sorted(self._handlers, key=lambda entry: entry[0], reverse=True):
            call = partial(each, call)
        self._call = call


_chains = WeakValueDictionary[tuple[int, str], _Chain]()


def subscribe(target: object, method: str, subscriber: Subscriber, handler: Callable[..., Any]) -> None:
    """Route calls of ``method`` through ``handler``, which gets the next handler or the original, and then the arguments.

    All subscribers of a method must give the same ``target``: either the class, or the one instance.

    Raises:
        LookupError: ``ORDER`` has no place for this subscriber.
    """
    order = ORDER.get(method, ())
    if subscriber not in order:
        raise LookupError(f"{subscriber.name} has no declared place among the subscribers of {method}")
    key = id(target), method
    chain = _chains.get(key) or _Chain(target, method)
    _chains[key] = chain
    chain.add(order.index(subscriber), handler)
