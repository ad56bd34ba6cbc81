"""Writes a coding agent's conversation, in which the assistant reads one piece of Python's standard library after another.

The assistant's messages are scripted, so every setup receives the same prompts whatever it has generated.
"""

from __future__ import annotations

import json
import sysconfig
from dataclasses import dataclass
from itertools import count, cycle
from pathlib import Path

from tokenizers import Tokenizer

SYSTEM_PROMPT = "You are a coding agent. Read the code before you change it."
TASK = "Find out why the build fails."
READ_TOOL = "read_file"
TOOLS = {
    READ_TOOL: "Return the text of a file.",
    "list_folder": "Return the names in a folder.",
    "run_tests": "Run the tests in a file, and return their output.",
    "show_history": "Return the commits that changed a file.",
}
TOOL_SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]}

_HISTORY_STEP_TOKENS = 2000
_CHARS_TO_TOKENIZE_PER_TOKEN = 8


@dataclass(frozen=True, slots=True)
class Step:
    """An assistant message with one tool call, and that call's result."""

    number: int
    result: str

    @property
    def remark(self) -> str:
        return f"I will read part {self.number}."

    @property
    def call_id(self) -> str:
        return f"call{self.number:05}"  # Mistral's templates require nine letters or digits.

    @property
    def arguments(self) -> dict[str, str]:
        return {"path": f"part{self.number}.py"}

    def list_plain_messages(self) -> list[dict[str, str]]:
        """Return the step as an agent without the tool API would write it."""
        call = f"{self.remark}\n{READ_TOOL} {json.dumps(self.arguments)}"
        return [{"role": "assistant", "content": call}, {"role": "user", "content": self.result}]


def render_message(message: dict[str, str]) -> str:
    """Return a message in ChatML, for the completions API."""
    return f"<|im_start|>{message['role']}\n{message['content']}<|im_end|>\n"


class Script:
    """Produces steps of given lengths, no two of which are equal."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._files = cycle(sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py")))
        self._unread = ""
        self._numbers = count()

    def write_history(self, num_tokens: int) -> list[Step]:
        starts = range(0, num_tokens, _HISTORY_STEP_TOKENS)
        return [self.write_step(min(_HISTORY_STEP_TOKENS, num_tokens - start)) for start in starts]

    def write_step(self, num_tokens: int) -> Step:
        """Return a step whose two messages have about ``num_tokens`` tokens."""
        number = next(self._numbers)
        frame = "".join(map(render_message, Step(number, "").list_plain_messages()))
        num_result_tokens = max(1, num_tokens - len(self._tokenizer.encode(frame, add_special_tokens=False)))
        return Step(number, self._read(num_result_tokens).strip())

    def _read(self, num_tokens: int) -> str:
        num_chars = 0
        offsets: list[tuple[int, int]] = []
        while len(offsets) < num_tokens:
            num_chars += num_tokens * _CHARS_TO_TOKENIZE_PER_TOKEN
            while len(self._unread) < num_chars:
                self._unread += next(self._files).read_text(encoding="utf-8", errors="replace")
            offsets = self._tokenizer.encode(self._unread[:num_chars], add_special_tokens=False).offsets
        _, end = offsets[num_tokens - 1]
        text = self._unread[:end]
        self._unread = self._unread[end:]
        return text
