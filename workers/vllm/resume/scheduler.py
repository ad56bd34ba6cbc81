"""Gives a resumed request its earlier output in vLLM's scheduler, which then treats it as after a preemption."""

from __future__ import annotations

from kvferry.workers.vllm.compat.resume import (
    advance_grammar,
    can_extend_prompt,
    extend_prompt,
    find_setting_obstacle,
    restore_outputs,
)
from kvferry.workers.vllm.compat.runtime import find_on_stack
from kvferry.workers.vllm.compat.types import Request, VllmConfig

PARAM = "earlier_output"
"""The key in ``kv_transfer_params`` of the tokens that a resumed request has generated on its previous instance.

Only kvferry's API server plug-in sets it, and it removes a client's value.
"""


def can_continue(engine: VllmConfig, tokens: object, num_prompt_tokens: int, max_tokens: float) -> bool:
    """Return whether a request can resume here from ``tokens``, its output on a previous instance.

    They must be a list of IDs within the vocabulary, and leave room for another token under ``max_tokens`` and the context
    length.
    """
    model = engine.model_config
    if not isinstance(tokens, list) or len(tokens) >= min(max_tokens, model.max_model_len - num_prompt_tokens):
        return False
    vocabulary = range(model.get_vocab_size())
    return all(type(token) is int and token in vocabulary for token in tokens)


class OutputRestorer:
    """Gives a request that resumes on this instance the output tokens that it generated on its previous one.

    Create it during the constructor of vLLM's scheduler, because it finds the scheduler on the call stack. ``hands_off`` says
    whether kvferry, and not another connector, transfers KV from prefill to decode.
    """

    def __init__(self, engine: VllmConfig, *, hands_off: bool) -> None:
        self._engine = engine
        self._hands_off = hands_off
        self._grammars = getattr(find_on_stack("Scheduler"), "structured_output_manager", None)
        # The resumed requests with structured output whose grammar has not yet been advanced over their restored output tokens.
        self._unparsed: set[str] = set()

    def add_request(self, request: Request) -> int:
        """Give a new request the output tokens that it has generated on a previous instance, if it has any.

        For a prefill request, they are appended to the prompt, and their number is returned. Otherwise the result is 0.
        """
        params = request.kv_transfer_params
        if not params or not (tokens := params.pop(PARAM, None)) or find_setting_obstacle(self._engine):
            return 0
        is_prefill = bool(params.get("do_remote_decode"))
        if not can_continue(self._engine, tokens, request.num_prompt_tokens, float("inf") if is_prefill else request.max_tokens):
            return 0
        if not is_prefill:
            restore_outputs(request, tokens)
            if request.use_structured_output:
                self._unparsed.add(request.request_id)
        elif self._hands_off and can_extend_prompt(self._engine, request):
            # Append the resumed request's earlier output to the prompt, so that the prefill computes its KV too. Do so only if
            # kvferry performs the hand-off, because another connector's decode side expects the KV of the original prompt.
            extend_prompt(request, tokens)
            return len(tokens)
        return 0

    def prepare(self, request: Request) -> bool:
        """Advance a resumed request's grammar over its earlier output, and return whether the request may be scheduled.

        The grammar is ready by then, because vLLM tries to schedule a request only after compiling its grammar.
        """
        if request.request_id not in self._unparsed:
            return True
        self._unparsed.remove(request.request_id)
        return advance_grammar(self._grammars, request)

    def finish_request(self, request: Request) -> None:
        self._unparsed.discard(request.request_id)
