"""A parser and a random writer of server-sent events, from the WHATWG HTML standard. They share no code with the router."""

import json
import re
from itertools import pairwise
from typing import NamedTuple


class Event(NamedTuple):
    """``data`` is parsed if it is a JSON object, because the router may change that object's whitespace."""

    name: str
    data: object
    id: str = ""


def parse(stream):
    """Return the events that a client dispatches. An unfinished last one is discarded."""
    events = []
    name = ""
    data = ""
    last_id = ""
    for line in re.split(r"\r\n|\n|\r", stream.decode(errors="replace").removeprefix("\ufeff"))[:-1]:
        if not line:
            if data:
                events.append(Event(name or "message", _parse_object(data[:-1]), last_id))
            name = data = ""
            continue
        field, value = re.fullmatch(r"([^:]*)(?:: ?(.*))?", line).groups("")
        if field == "event":
            name = value
        elif field == "data":
            data += value + "\n"
        elif field == "id" and "\0" not in value:
            last_id = value
    return events


def _parse_object(data):
    try:
        return value if isinstance(value := json.loads(data), dict) else data
    except ValueError:
        return data


class Writer:
    """Writes events in a random subset of the forms that the standard allows."""

    def __init__(self, rng):
        self._rng = rng
        self._line_ends = rng.sample([b"\n", b"\r\n", b"\r"], rng.choice([1, 1, 2, 3]))
        self._features = {each for each in ("bom", "comments", "no space", "lines", "fields", "blanks") if rng.random() < 0.3}

    def write(self, events):
        """Return the bytes of each event, with any keep-alive that precedes it."""
        blocks = []
        end = b""
        for event in events:
            blocks.append(b"\xef\xbb\xbf" if "bom" in self._features and not blocks else b"")
            for line in self._list_lines(event):
                end = self._rng.choice([each for each in self._line_ends if line or (end, each) != (b"\r", b"\n")])
                blocks[-1] += line + end
        return blocks

    def _uses(self, feature):
        return feature in self._features and self._rng.random() < 0.4

    def _list_lines(self, event):
        text = event.data
        if isinstance(text, dict):
            text = json.dumps(text, **({"indent": 1} if self._uses("lines") else {"separators": (",", ":")}), ensure_ascii=False)
        others = [("event", event.name)] * (event.name != "message")
        if self._uses("fields"):
            others += self._rng.sample([("id", "data: 7"), ("retry", "30"), ("datum", "{}"), ("Data", "[DONE]")], 2)
        if self._uses("comments"):
            others.append(("", "data: [DONE]"))
        fields = [("data", line) for line in text.split("\n")]
        for field in others:
            fields.insert(self._rng.randint(0, len(fields)), field)
        lines = [f"{name}:{'' if self._uses('no space') and value[:1] != ' ' else ' '}{value}".encode() for name, value in fields]
        return [b": keep-alive", b""] * self._uses("comments") + [b""] * self._uses("blanks") + [*lines, b""]


def split_randomly(rng, parts):
    """Return the same bytes in other parts. Most boundaries stay, and new ones favor the places next to a line end."""
    whole = b"".join(parts)
    kept = [sum(map(len, parts[:count])) for count in range(len(parts)) if rng.random() < 0.85]
    places = [1, 2, *(each.start() + offset for each in re.finditer(rb"[\r\n]", whole) for offset in (0, 1))]
    added = rng.choices(places, k=rng.choice([0, 2, 8])) + rng.choices(range(len(whole) + 1), k=rng.choice([0, 2]))
    ends = sorted(each for each in {0, *kept, *added, len(whole)} if each <= len(whole))
    return [whole[start:end] for start, end in pairwise(ends)]
