"""Records a request's weights, prompt and settings in the API server, and checks that they match when it resumes elsewhere."""

from __future__ import annotations

import copy
import secrets
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import msgspec
from msgspec.structs import replace

from kvferry.common.protocol.trails import Action, Computation, Output
from kvferry.workers.resume.computation import digest_prompt, find_request_difference
from kvferry.workers.resume.stream import Stream
from kvferry.workers.sglang.constants import EARLIER_OUTPUT, MOVE, OFFER
from kvferry.workers.sglang.request.tracker import TRAIL_KEY, ComputationReport
from kvferry.workers.sglang.resume.settings import Settings, adopt_sampling, describe_sampling


class RequestCheck:
    """Records one request's prompt, settings and weights. If it is resumed, checks them against its previous instance's."""

    def __init__(self, stream: Stream, settings: Settings, path: str, body: bytes) -> None:
        self.num_prompt_tokens = 0
        self.num_cached_tokens = 0
        self._stream = stream
        self._settings = settings
        self._path = path
        self._body = body
        self._earlier = stream.get_earlier_computation(0)
        self._is_prefill = stream.action is Action.PREFILL
        self._prompt: Sequence[int] = ()
        self._params: Any = None
        self._media: Any = None
        # The history of the weights and LoRA adapter that compute this request. Each entry pairs a number of output tokens with
        # the model that applies from that point of the output on.
        self._changes: list[tuple[int, Computation]] = []

    def adopt(self, request: Any) -> None:
        """Give a resumed request (a ``GenerateReqInput``) the prompt tokens and sampling settings of its previous instance.

        SGLang then validates them as usual.
        """
        if self._earlier is None:
            return
        if self._stream.earlier_prompt is not None:
            request.text = None
            request.input_ids = list(self._stream.earlier_prompt)
        # Hide a resumed request's max_new_tokens from the API server's length check, because only the scheduler knows how many
        # tokens this instance can generate. prepare() restores the limit after tokenization.
        request.sampling_params = request.sampling_params | {"max_new_tokens": None}
        if not self._is_prefill:
            request.sampling_params = adopt_sampling(request.sampling_params, self._earlier.sampling)

    def prepare(self, request: Any) -> bool:
        """Add what the scheduler needs to track or resume a tokenized request to its ``custom_params``.

        Returns False if the request is resumed, and its prompt or settings differ from those on its previous instance.
        """
        params = copy.copy(request.sampling_params)
        request.sampling_params = params
        self._params = params
        self._prompt = request.input_ids or ()
        self._media = request.mm_inputs
        if self._media is None:
            self._stream.prompt_tokens = request.input_ids
        if earlier := self._earlier:
            if difference := find_request_difference(earlier, self._resolved, earlier.max_tokens, is_prefill=self._is_prefill):
                self._stream.refuse(difference)
                return False
            params.max_new_tokens = earlier.max_tokens
        encoded = {name: msgspec.json.encode(value).decode() for name, value in self._list_params().items()}
        params.custom_params = (params.custom_params or {}) | encoded
        return True

    def note_submitted(self) -> None:
        """Hash the prompt of a request that has just been sent to the scheduler, so that the hashing overlaps with its prefill.

        The hash is recorded with the first output token for a later failover, and computing it only then would delay that token.
        """
        _ = self._resolved
        self._media = None

    def note_report(self, meta_info: dict[str, Any], report: ComputationReport) -> None:
        """Record which weights and LoRA adapter compute the request, or refuse to resume it if ``report`` shows a mismatch.

        The scheduler sends ``report`` with a chunk of output, and ``meta_info`` is SGLang's metadata for that chunk.
        """
        if report.difference:
            self._stream.refuse(report.difference)
            return
        computation = replace(
            self._resolved,
            weights=report.weights or f"unidentified-{secrets.token_hex(8)}",
            adapter=report.adapter,
            max_tokens=report.max_tokens,
            has_stale_kv=report.has_stale_kv,
            versions=report.versions,
        )
        self._stream.note_versions(report.versions)
        self._changes.append((meta_info["completion_tokens"], computation))
        self.num_prompt_tokens = meta_info["prompt_tokens"]
        self.num_cached_tokens = meta_info["cached_tokens"]

    def get_computation(self, num_output_tokens: int) -> Computation:
        """Return the model and settings that produced output token number ``num_output_tokens``.

        Another instance may resume the stream only if its own match them. None can match until SGLang's scheduler has reported
        which weights it uses, because the result does not identify the weights before then.
        """
        for start, computation in reversed(self._changes):
            if start <= num_output_tokens:
                return computation
        return self._resolved

    @cached_property
    def _resolved(self) -> Computation:
        settings = self._settings.describe(self._path, self._body, self._params, self._media)
        return Computation(
            prompt=digest_prompt(self._prompt),
            sampling=describe_sampling(self._params),
            settings=settings,
            processor=self._settings.identify_processor(self._media),
        )

    def _list_params(self) -> dict[str, object]:
        stream = self._stream
        params: dict[str, object] = {TRAIL_KEY: self._earlier}
        if stream.is_move:
            params[MOVE] = True
        if tokens := stream.list_tokens(0, 0):
            logprobs = [position for output in stream.earlier_outputs for position in output.logprobs or ()]
            params[EARLIER_OUTPUT] = Output(tokens, logprobs=logprobs)
            if stream.offer and stream.offer.addresses and not self._is_prefill:
                params[OFFER] = stream.offer
        return params


def drop_forged_params(sampling_params: object) -> None:
    """Remove the keys of ``custom_params`` that only the API server may set, from a client's parameters or a list of them."""
    for params in sampling_params if isinstance(sampling_params, list) else [sampling_params]:
        custom = params.get("custom_params") if isinstance(params, dict) else None
        if isinstance(custom, dict):
            for name in (TRAIL_KEY, EARLIER_OUTPUT, MOVE, OFFER):
                custom.pop(name, None)
