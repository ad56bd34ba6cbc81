"""Plants cache misses on a real engine, and reads their causes through the official SDKs. A character is a token."""

import contextlib
import random
import string
from collections import Counter
from dataclasses import dataclass, field, replace

from anthropic.types import Diagnostics
from openai.types.responses.response import PromptCacheDiagnostics
from pydantic import TypeAdapter

from tests.fakes.agent_streams import Sdks

OPENAI = "openai"
ANTHROPIC = "anthropic"
# Most requests have some of these, whatever was planted.
_INCIDENTAL = {"new_content", "previous_output", "below_block", "no_state"}
_TEMPLATE_START = (
    "{% if style %}{{ style }}{% endif %}{% for tool in tools or [] %}{{ tool['function']['description'] or '' }}{% endfor %}"
    "{% if reasoning_effort == 'low' %}Be brief.{% endif %}"
)


def render_settings(model):
    """Make a saved model's chat template start with the argument ``style``, the descriptions of the tools and a low effort."""
    path = model / "chat_template.jinja"
    path.write_text(_TEMPLATE_START + path.read_text())
    return model


def write_text(length):
    return "".join(random.SystemRandom().choices(string.ascii_lowercase, k=length))


@dataclass(frozen=True)
class Chat:
    """A prompt in no particular API. ``turns`` alternate between the user and the assistant."""

    turns: tuple[str, ...]
    system: str = field(default_factory=lambda: write_text(140))
    tools: tuple[str, ...] = ()
    model: str = "tiny"
    tenant: str = "planted"
    extra: dict = field(default_factory=dict)

    def extend(self):
        return replace(self, turns=(*self.turns, write_text(20), write_text(20)))


@dataclass
class Reply:
    """``reason`` is what the SDK's own field says, and ``misses`` has the tokens of each of kvferry's causes."""

    id: str
    reason: str | None
    misses: Counter
    details: dict
    num_missed: int


class Caller:
    """A client that streams every other request."""

    def __init__(self, sdks, api, block_tokens):
        self.api = api
        self._sdks = sdks
        self._block_tokens = block_tokens
        self._streams = False
        self.planted = {}  # The first reply that named each cause.

    async def send(self, chat, earlier=None):
        self._streams = not self._streams
        messages = [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(chat.turns)]
        options = {"model": chat.model, "extra_headers": {"x-kvferry-namespace": chat.tenant}, "extra_body": chat.extra}
        send = self._send_response if self.api == OPENAI else self._send_message
        id_, reason, misses, num_missed = await send(chat, messages, earlier and earlier.id, options)
        tokens = Counter({each["cause"]: each["num_tokens"] for each in misses})
        assert tokens.total() == num_missed, misses
        return Reply(id_, reason, tokens, {each["cause"]: each["detail"] for each in misses}, num_missed)

    async def expect(self, chat, earlier, cause, openai, anthropic, detail=None):
        """Send a request, and check that it has lost a block to ``cause``, and what each API calls that."""
        reply = await self.send(chat, earlier)
        assert reply.reason == (openai if self.api == OPENAI else anthropic), (self.api, cause, reply)
        assert reply.misses[cause] >= (1 if cause in ("below_block", "previous_output") else self._block_tokens), (cause, reply)
        assert set(reply.misses) <= {cause, *_INCIDENTAL}, (cause, reply)
        assert detail is None or detail in reply.details[cause], (cause, reply)
        self.planted.setdefault(cause, reply)
        return reply

    async def _send_response(self, chat, messages, earlier_id, options):
        tools = [
            {"type": "function", "name": f"f{each[:4]}", "description": each, "parameters": {"type": "object"}, "strict": False}
            for each in chat.tools
        ]
        response = await self._sdks.openai.responses.create(
            input=messages,
            instructions=chat.system,
            max_output_tokens=2,
            prompt_cache_options={"comparison_response_id": earlier_id or "resp_none"},
            stream=self._streams,
            **({"tools": tools} if tools else {}),
            **options,
        )
        if self._streams:
            response = [event async for event in response][-1].response
        found = TypeAdapter(PromptCacheDiagnostics).validate_python(response.prompt_cache_diagnostics.to_dict())
        num_missed = response.usage.input_tokens - response.usage.input_tokens_details.cached_tokens
        assert found.type != "cache_miss" or 0 < found.cache_missed_tokens <= num_missed
        return response.id, getattr(found, "reason", found.type), response.kvferry["misses"], num_missed

    async def _send_message(self, chat, messages, earlier_id, options):
        tools = [{"name": f"f{each[:4]}", "description": each, "input_schema": {"type": "object"}} for each in chat.tools]
        # Like Claude Code, it moves a cache breakpoint to the last message.
        messages[-1]["content"] = [{"type": "text", "text": chat.turns[-1], "cache_control": {"type": "ephemeral"}}]
        options |= {"messages": messages, "system": chat.system, "max_tokens": 2, **({"tools": tools} if tools else {})}
        options["diagnostics"] = {"previous_message_id": earlier_id}
        if self._streams:
            async with self._sdks.anthropic.messages.stream(**options) as stream:
                [last] = [event async for event in stream if event.type == "message_delta"]
                message = await stream.get_final_message()
        else:
            last = message = await self._sdks.anthropic.messages.create(**options)
        found = message.diagnostics and Diagnostics.model_validate(message.diagnostics.to_dict()).cache_miss_reason
        assert getattr(found, "cache_missed_input_tokens", 1) > 0
        num_missed = message.usage.input_tokens + (message.usage.cache_creation_input_tokens or 0)
        return message.id, found and found.type, last.kvferry["misses"], num_missed


@contextlib.asynccontextmanager
async def calling(url, block_tokens):
    """Yield a caller for each API."""
    async with contextlib.aclosing(Sdks(str(url).rstrip("/"))) as sdks:
        yield [Caller(sdks, api, block_tokens) for api in (OPENAI, ANTHROPIC)]


async def plant_changes(caller, *, takes_template_arguments=True):
    """Plant the causes that a caller controls. The model's template must have :func:`render_settings`."""
    chat = Chat(tuple(map(write_text, (70, 10, 90))), write_text(70), (write_text(30), write_text(30)))
    first = await caller.expect(chat, None, "new_content", "comparison_response_not_found", None)
    await caller.expect(chat, first, "below_block", "cache_hit", None, "blocks of")
    await caller.expect(chat.extend(), first, "previous_output", "cache_hit", None)
    await caller.expect(replace(chat, tools=chat.tools[::-1]), first, "tools_changed", "tools_changed", "tools_changed")
    await caller.expect(replace(chat, system=f"12:05 {chat.system}"), first, "system_changed", "input_changed", "system_changed")
    edited = replace(chat, turns=(chat.turns[0], write_text(10), chat.turns[2]))
    await caller.expect(edited, first, "message_changed", "input_changed", "messages_changed", "message 1")
    await caller.expect(replace(chat, turns=chat.turns[2:]), first, "history_truncated", "context_compacted", "messages_changed")
    if takes_template_arguments:
        styled = replace(chat, extra={"chat_template_kwargs": {"style": "terse"}})
        await caller.expect(styled, first, "options_changed", "input_changed", "unavailable", "chat_template_kwargs")
    salted = replace(chat, extra={"cache_salt": write_text(8)})
    await caller.expect(salted, first, "salt_changed", "prompt_cache_key_changed", "unavailable")
    foreign = replace(chat, tenant=write_text(8))
    return await caller.expect(foreign, first, "new_content", "comparison_response_not_found", "previous_message_not_found")
