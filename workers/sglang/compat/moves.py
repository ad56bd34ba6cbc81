"""The SGLang patches with which a running request's KV moves from one decode instance to another.

The source's API server sends its schedulers an *order* to make the KV available, and they answer with an *offer*, which says
where to fetch it. SGLang has no message type for plugins. Both are therefore ``AbortReq`` objects that match no request, and are
removed before SGLang handles them.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

from sglang.srt.disaggregation.decode import DecodePreallocQueue
from sglang.srt.environ import envs
from sglang.srt.managers.io_struct import AbortReq, ShutdownReq
from sglang.srt.managers.scheduler_components.request_list import KeyedReqList, ListKind, move

from kvferry.errors import StaleGrantError
from kvferry.workers.engine_check import find_missing, intercept
from kvferry.workers.sglang.checks import needs
from kvferry.workers.sglang.compat import runtime, steps
from kvferry.workers.sglang.compat.subscriptions import Subscriber, subscribe
from kvferry.workers.sglang.constants import OFFER

# kvferry sends its messages as AbortReq objects whose abort_message has this prefix. Clients cannot forge one, because they can
# choose only an abort's request ID.
_MARK = "kvferry-offer:"
_MAX_WAITS = 64


# --- Code for the API server of the instance that a running request leaves ---


def send_order(manager: Any, name: str, rid: str) -> None:
    """Ask the schedulers to make the KV of the running request ``rid`` available to another instance, as hand-off ``name``."""
    manager._dispatch_to_scheduler(AbortReq(rid=name, abort_message=_MARK + rid))


def send_withdrawal(manager: Any, name: str) -> None:
    """Ask the schedulers to cancel the hand-off ``name`` of a running request's KV, whether or not they have started it.

    The message is the one that starts such a hand-off, but with an empty request ID.
    """
    send_order(manager, name, "")


def observe_answers(manager: Any, callback: Callable[[str, str], None]) -> None:
    """Patch SGLang's API server to pass its schedulers' replies about request migration to ``callback``.

    A reply says where another decode instance can fetch a running request's KV. The callback gets the name of the hand-off and
    the reply as JSON.
    """

    def dispatch(original: Callable[[Any], Any], /, message: Any) -> Any:
        text = _read(message)
        return original(message) if text is None else callback(message.rid, text)

    subscribe(manager, "_result_dispatcher", Subscriber.MOVES, dispatch)


# --- Code for the schedulers of the instance that a running request leaves ---


def observe_orders(
    scheduler: Any,
    on_order: Callable[[str, Any, bool], str | None],
    on_step: Callable[[bool], None],
    on_withdrawal: Callable[[str], None] = lambda _: None,
) -> None:
    """Patch SGLang's scheduler so that the API server can ask it to hand off the KV of a request that is migrating.

    The callbacks run identically on all attention ranks.

    Args:
        on_order: Handles one such call, and returns the reply for the API server. It gets the hand-off's ID, the request, and a
            flag that says whether it may postpone the reply. To postpone, it returns None and is called again in the next
            scheduler iteration.
        on_step: Called in every scheduler iteration, even while generation is paused. Its argument is true if the scheduler is
            about to shut down.
    """
    # When a request is to migrate, the API server asks this scheduler to make its KV available to the new instance. This list has
    # the calls that could not be answered yet, each with its retry count. They are retried in every iteration.
    waiting: list[tuple[Any, int]] = []

    def process(original: Callable[[list[Any]], None], /, inputs: list[Any]) -> None:
        orders = [*waiting, *((each, 0) for each in inputs if _read(each) is not None)]
        waiting[:] = []
        for order, num_waits in orders:
            rid = _read(order)
            if not rid:
                waiting[:] = [each for each in waiting if each[0].rid != order.rid]
                on_withdrawal(order.rid)
                continue
            for request in [request for held in scheduler.request_lists().values() for request in held if request.rid == rid]:
                if (answer := on_order(order.rid, request, num_waits < _MAX_WAITS)) is None:
                    waiting.append((order, num_waits + 1))
                else:
                    message = AbortReq(rid=order.rid, abort_message=_MARK + answer)
                    scheduler.ipc_channels.send_to_tokenizer.send_output(message, order)
        on_step(any(isinstance(each, ShutdownReq) for each in inputs))
        original([each for each in inputs if _read(each) is None])

    subscribe(scheduler, "process_input_requests", Subscriber.MOVES, process)


class Suspensions:
    """Pauses the decoding of migrating requests while another instance fetches their KV and recurrent states.

    ``offered`` is the live collection of those requests. They are taken out of SGLang's running batch. They are put back briefly
    whenever the scheduler handles input messages, so that SGLang's abort and pause commands find them.
    """

    def __init__(self, scheduler: Any, offered: Collection[Any]) -> None:
        self._scheduler = scheduler
        self._offered = offered
        self._batch: Any = None
        subscribe(scheduler, "process_input_requests", Subscriber.SUSPENSIONS, self._process)
        intercept(scheduler, "get_new_prebuilt_batch", self._admit)
        intercept(scheduler, "is_fully_idle", self._is_idle)

    def finish_step(self) -> None:
        """Process the result of the overlap scheduler's step in flight, before a request is suspended.

        That step has already advanced the request's recurrent states, so its token must be added to the output to match them.
        """
        steps.finish_step(self._scheduler)

    def return_to(self, batch: Any) -> None:
        """Resume the requests that were suspended while another instance fetched their KV. Those fetches must have ended.

        The requests rejoin ``batch``, SGLang's running batch, which must not be empty.
        """
        if self._batch is not None:
            batch.merge_batch(self._batch)
            self._batch = None

    def _process(self, original: Callable[[list[Any]], None], /, inputs: list[Any]) -> None:
        scheduler = self._scheduler
        if self._batch is not None and (inputs or {*self._batch.reqs} != {*self._offered}):
            if not scheduler.running_batch.reqs:
                scheduler.running_batch = self._batch
            else:
                scheduler.running_batch.merge_batch(self._batch)
            self._batch = None
        original(inputs)
        if self._offered and self._batch is None:
            running = scheduler.running_batch
            if rows := [row for row, each in enumerate(running.reqs) if each in self._offered]:
                # Split the requests to suspend off into a copy of the running batch. A shallow copy suffices, because SGLang's
                # filter_batch replaces a batch's lists and tensors instead of editing them.
                self._batch = copy.copy(running)
                self._batch.filter_batch(keep_indices=rows)
                running.filter_batch(keep_indices=[row for row, each in enumerate(running.reqs) if each not in self._offered])

    def _is_idle(self, original: Callable[..., bool], /, for_health_check: bool = False, *args: Any, **kwargs: Any) -> bool:
        """Report the scheduler as busy while requests are suspended for their migration to another instance.

        An idle SGLang scheduler would report their KV as leaked.

        For a health check, suspended requests do not count. SGLang runs no probe request on a busy scheduler and waits for any
        output instead, which suspended requests would never produce.
        """
        return (self._batch is None or for_health_check) and original(for_health_check, *args, **kwargs)

    def _admit(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Let SGLang add waiting requests to its batch only if that leaves room for the suspended requests to return.

        A request is suspended, and outside the batch, while another instance fetches its KV to take it over.
        """
        scheduler = self._scheduler
        if self._batch is None:
            return original(*args, **kwargs)
        has_room = len(scheduler.running_reqs) + len(scheduler.waiting_queue) <= scheduler.get_max_running_requests()
        return original(*args, **kwargs) if has_room else None


class Releases:
    """Defers freeing a finished request's KV while another instance may still fetch it, as ``is_offered(request)`` reports.

    ``on_retract`` is called before SGLang preempts (retracts) a running request and frees its KV.
    """

    def __init__(self, queue: Any, is_offered: Callable[[Any], bool], on_retract: Callable[[Any], None]) -> None:
        self._pending: dict[Any, Callable[[], None]] = {}
        # SGLang reports KV as leaked unless its request is in one of the scheduler's lists. Finished requests whose KV is kept
        # therefore go into a list that otherwise only prefill instances use.
        held = KeyedReqList(ListKind.PD_ROOM_WAITERS)

        def release(original: Callable[..., None], /, req: Any, **options: Any) -> None:
            if not is_offered(req):
                original(req, **options)
            elif req not in self._pending:
                self._pending[req] = partial(original, req, **options)
                move([req], held)

        def retract(original: Callable[..., Any], /, req: Any, **options: Any) -> Any:
            on_retract(req)
            return original(req, **options)

        intercept(queue, "request_lists", lambda original: original() | {held.kind: held})
        subscribe(queue.scheduler.request_retirer, "release", Subscriber.MOVES, release)
        subscribe(queue.scheduler.request_retirer, "retract", Subscriber.MOVES, retract)

    def resume(self, request: Any) -> None:
        """Free a request's KV now, if that was deferred because the request finished while another instance could fetch it."""
        if release := self._pending.pop(request, None):
            release()


def keep_windows(is_offered: Callable[[Any], bool]) -> bool:
    """Stop SGLang from freeing a request's old sliding-window pages while another instance may fetch its KV.

    Returns False if this SGLang version or configuration makes that impossible.
    """
    # With SGLANG_OPT_RELEASE_PREFILL_SWA, the prefix cache can evict the pages of a running request's sliding window, which this
    # patch cannot prevent.
    if find_missing(needs.WINDOW_MOVES) or envs.SGLANG_OPT_RELEASE_PREFILL_SWA.get():
        return False
    from sglang.srt.managers.schedule_batch import ScheduleBatch

    def evict(original: Callable[..., None], batch: Any, /, req: Any, *args: Any, **kwargs: Any) -> None:
        if not is_offered(req):
            original(batch, req, *args, **kwargs)

    intercept(ScheduleBatch, "_evict_swa", evict)
    return True


def list_states(queue: Any, request: Any, start: int, end: int, page_size: int) -> list[Any]:
    """Return the buffer indices of a request's sliding windows and other states, as of its first ``end`` tokens.

    Raises StaleGrantError if SGLang has already freed a sliding-window page that is needed.
    """
    for name, length in queue._storage().retained_window_lengths().items():
        if max(start, end - length) // page_size * page_size < request.kv.get_evicted_seqlen(name):
            raise StaleGrantError("the sliding window has moved on", why="the client is too far behind the instance")
    return list(queue.state_transfer_payloads(request, total_prefix_len=start, seq_len=end))


def is_running(scheduler: Any, request: Any) -> bool:
    return bool(request in scheduler.running_reqs and request.kv.holds_kv and not request.finished())


def flush_output(scheduler: Any, request: Any) -> int:
    """Send a non-streaming request's buffered tokens to the API server. Return the number of output tokens sent so far."""
    if not request.stream and request.send_token_offset < len(request.output_ids):
        request.stream = True
        scheduler.output_streamer.stream_output([request], request.return_logprob)
        request.stream = False
    return int(request.send_token_offset)


def count_kv_tokens(request: Any) -> int:
    """Return how many of a running request's tokens have KV that no step in flight writes, which is all but the last."""
    return len(request.origin_input_ids) + max(0, len(request.output_ids) - 1)


def list_pages(scheduler: Any, request: Any, start: int, end: int, page_size: int) -> Any:
    first_slots = scheduler.req_to_token_pool.req_to_token[request.kv.req_pool_idx, start:end:page_size]
    return (first_slots // page_size).cpu().numpy()


def agree(scheduler: Any, states: Sequence[int]) -> list[int]:
    """Return the minimum of each transfer state across the attention ranks, which must all call this together."""
    return runtime.reduce_to_min(scheduler, states)


# --- Code for the schedulers of the instance that takes over a running request ---


def receive_offers(queue: Any, create_receiver: Callable[[Any, str, Any], Any]) -> None:
    """Patch a decode ``queue`` so that a request that moves here receives its KV from its previous decode instance.

    The request's KV receiver is replaced by ``create_receiver(request, offer, usual_receiver)``, where ``offer`` is the JSON that
    says where to fetch the KV. That happens only once. If ``/pause_generation`` later preempts the request and discards its KV,
    SGLang gets the KV in the usual way, from the prefill instance in the request's bootstrap address.
    """

    def create(original: Callable[..., Any], owner: Any, /, req: Any, *args: Any, **kwargs: Any) -> Any:
        created = original(owner, req, *args, **kwargs)
        if offer := (req.sampling_params.custom_params or {}).get(OFFER):
            created.kv_receiver = create_receiver(req, offer, created.kv_receiver)
        return created

    def resolve(original: Callable[[Any], Any], /, req: Any) -> Any:
        return 0 if (req.sampling_params.custom_params or {}).pop(OFFER, None) else original(req)

    subscribe(DecodePreallocQueue, "_create_receiver_and_enqueue", Subscriber.MOVES, create)
    intercept(queue, "_resolve_prefill_dp_rank", resolve)


def fill_metadata(queue: Any, request: Any, index: int) -> None:
    """Write the hand-off metadata that SGLang expects for a request that has migrated here from another decode instance.

    Only prefill instances send such metadata. This fills row ``index`` of SGLang's metadata buffers with the request's own
    bootstrap room and media token counts instead.
    """
    buffers = queue.metadata_buffers
    buffers.bootstrap_room[index][0] = request.bootstrap_room
    for column, count in enumerate(request.get_mm_token_counts(), 4):
        buffers.cached_tokens[index][column] = count


def _read(message: Any) -> str | None:
    text = message.abort_message if isinstance(message, AbortReq) else None
    return text.removeprefix(_MARK) if text and text.startswith(_MARK) else None
