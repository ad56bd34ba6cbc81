"""A fake vLLM that streams a fixed text in vLLM's format, through the detokenizer that vLLM uses."""

import json
import secrets

from aiohttp import web
from tokenizers import Tokenizer, decoders, models

from tests.fakes.vllm import FakeVllm

TEXT = " The fox said 狐🦊 and left. END of story"
PROMPT = [0, 1]
_PIECES = ["▁Tell", "▁me", "▁The", "▁fox", "▁said", "▁", *(f"<0x{byte:02X}>" for byte in "狐🦊".encode())]
_PIECES += ["▁and", "▁left", ".", "▁E", "ND", "▁of", "▁story", *(f"<special{number}>" for number in range(3))]
_TOKENIZER = Tokenizer(models.BPE({piece: index for index, piece in enumerate(_PIECES)}, []))
_TOKENIZER.add_special_tokens(_PIECES[-3:])
_TOKENIZER.decoder = decoders.Sequence(
    [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
)


class TokenEngine(FakeVllm):
    """Each token's ID is its position. ``delta_field`` receives the text of chats.

    Attributes:
        order: The tokens in another order, starting with the prompt.
        has_tool_parser: Chat events without text have an empty delta, and are sent only to carry token IDs.
        num_consumed: The parser swallows the text of this many tokens.
    """

    delta_field = "content"
    accepts_chat_ids = True
    order = range(len(_PIECES))
    has_tool_parser = False
    num_consumed = 0

    async def _generate(self, request):
        body = await request.json()
        if request.path == "/detokenize":
            return web.json_response({"prompt": _TOKENIZER.decode(body["tokens"], skip_special_tokens=False)})
        if not body.get("stream"):
            return await super()._generate(request)
        kind = "chat.completion.chunk" if "messages" in body else "text_completion"
        head = {"id": secrets.token_hex(4), "object": kind, "created": next(self._numbers), "model": "m"}
        events = [json.dumps(head | event, separators=(",", ":")) for event in self._list_events(body)]
        return web.Response(text="".join(f"data: {each}\n\n" for each in (*events, "[DONE]")), content_type="text/event-stream")

    def _list_events(self, body):
        is_chat = "messages" in body
        has_ids = body.get("return_token_ids") or None
        given = self.accepts_chat_ids and body.get("kv_transfer_params", {}).get("prompt_token_ids")
        prompt = given or body.get("prompt", PROMPT)
        usage = {"prompt_tokens": len(prompt), "total_tokens": len(prompt), "completion_tokens": 0}
        if is_chat:
            role = {"index": 0, "delta": {"role": "assistant", "content": ""}, "logprobs": None, "finish_reason": None}
            yield {"choices": [role], "prompt_token_ids": has_ids and prompt}
        for text, ids, reason in _decode(body, prompt, self.order):
            is_empty = self.has_tool_parser and (not text or len(prompt) + usage["completion_tokens"] < 2 + self.num_consumed)
            choice = {"index": 0, **({"delta": {} if is_empty else {self.delta_field: text}} if is_chat else {"text": text})}
            choice |= {"logprobs": None, "finish_reason": reason}
            if reason or not is_chat:
                choice["stop_reason"] = body["stop"] if reason == "stop" else None
            if not is_chat:
                choice["prompt_token_ids"] = None if usage["completion_tokens"] else has_ids and prompt
            usage |= {name: usage[name] + len(ids) for name in ("total_tokens", "completion_tokens")}
            running = {"usage": usage} if body.get("stream_options", {}).get("continuous_usage_stats") else {}
            if has_ids or reason or choice.get("delta") != {}:
                yield {"choices": [{**choice, "token_ids": has_ids and ids}], **running}
        if body.get("stream_options"):
            yield {"choices": [], "usage": usage}


def _decode(body, prompt, order):
    """Yield the text, token IDs and finish reason of each event."""
    assert prompt == list(order[: len(prompt)])
    stream = decoders.DecodeStream(prompt, skip_special_tokens=True)
    stop = body.get("stop", "")
    end = min(len(order), len(prompt) + body.get("max_tokens", 99 if "messages" in body else 16))
    text = ""
    ids = []
    for index, token in list(enumerate(order))[len(prompt) : end]:
        text += stream.step(_TOKENIZER, token) or ""
        ids.append(token)
        if stop and stop in text:
            yield text.partition(stop)[0], ids, "stop"
            return
        if index == end - 1:
            yield text, ids, "length"
        elif len(ids) == body.get("stream_interval", 1):
            cut = max(len(text) - max(len(stop) - 1, 0), 0)
            yield text[:cut], ids, None
            text = text[cut:]
            ids = []
