"""Derives a message's encoder and decoder from its descriptor and from the annotations of its dataclass.

Like the methods of a dataclass, both are compiled once from source, so they cost no more than a copy that is written out by hand.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, fields, is_dataclass
from enum import Enum, EnumMeta
from types import NoneType
from typing import Any, Generic, TypeVar, get_args, get_origin, get_type_hints

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

V = TypeVar("V")
_Convert = Callable[[Any], Any]


@dataclass(frozen=True, slots=True)
class Wire(Generic[V]):
    """A message class with the functions that encode and decode its value."""

    message: type[Message]
    write: Callable[[V], Message]
    read: Callable[[Any], V]


_nested: dict[type[Message], Wire[Any]] = {}


def register(wire: Wire[V]) -> Wire[V]:
    """Use ``wire`` wherever its message is a field of another.

    Raises TypeError if an enclosing message has already been derived.
    """
    if _nested.setdefault(wire.message, wire) is not wire:
        raise TypeError(f"{wire.message.__name__} must be registered once, before the messages that contain it are derived")
    return wire


def derive(
    message: type[Message],
    cls: type[V],
    /,
    *rules: tuple[_Convert, str],
    omit: Collection[str] = (),
    encode: Mapping[str, Callable[[V], Any]] | None = None,
    decode: Mapping[str, _Convert] | None = None,
    **readers: _Convert,
) -> Wire[V]:
    """Return the wire format that copies each field of the dataclass ``cls`` to the message's field of the same name.

    If ``cls`` is not a dataclass, or the message only wraps another message, the whole value is the message's first field.
    Tuples are repeated fields, None is an absent or empty field, and an enum in a string field is sent as its value.

    Args:
        rules: Each is a predicate on a received message, and the text of the ValueError to raise if it is false.
        omit: The dataclass's fields that the message lacks. They are decoded as their defaults.
        encode: Functions that compute fields of the message from the whole value.
        decode: Functions that compute fields of the dataclass from the whole message.
        readers: Functions that validate and convert single received fields, in place of the derived conversion.
    """
    source = _Source()
    descriptor = message.DESCRIPTOR
    writes = {name: source.call(function, "value") for name, function in (encode or {}).items()}
    if not is_dataclass(cls) or (len(descriptor.fields) == 1 and descriptor.fields[0].message_type):
        field = descriptor.fields[0]
        writes[field.name], result = source.copy(field, cls, "value", readers.pop(field.name, None))
    else:
        hints = get_type_hints(cls)
        arguments = list[str]()
        for position, name in enumerate(each.name for each in fields(cls)):
            if name in omit:
                continue
            if decode and name in decode:
                read = source.call(decode[name], "message")
            else:
                writes[name], read = source.copy(
                    descriptor.fields_by_name[name], hints[name], f"value.{name}", readers.pop(name, None)
                )
            arguments.append(read if position == len(arguments) else f"{name}={read}")
        result = source.call(cls, *arguments)
    if readers:
        raise TypeError(f"{descriptor.name} has no field {', '.join(readers)} to read")
    checks = (f"if not {source.call(holds, 'message')}: raise ValueError({text!r})" for holds, text in rules)
    built = source.call(message, *(f"{name}={write}" for name, write in writes.items()))
    return Wire(
        message,
        source.compile(f"write_{descriptor.name}", "value", f"return {built}"),
        source.compile(f"read_{descriptor.name}", "message", *checks, f"return {result}"),
    )


def map_enum(descriptor: Any, cls: type[Enum]) -> tuple[_Convert, _Convert]:
    """Return the functions that encode and decode an enum, whose member ``Pin.SOFT`` is ``PIN_SOFT`` on the wire."""
    prefix = descriptor.values[0].name.removesuffix("UNSPECIFIED")
    members = {each.number: cls[each.name.removeprefix(prefix)] for each in descriptor.values if each.number}

    def read(number: int) -> Enum:
        if number not in members:
            raise ValueError(f"unknown {prefix.lower().replace('_', ' ')}{number}")
        return members[number]

    return {member: number for number, member in members.items()}.__getitem__, read


def get_fields(value: Any) -> dict[str, Any]:
    """Return a dataclass's fields. Unlike ``asdict``, this does not copy long sequences of keys."""
    return {field.name: getattr(value, field.name) for field in fields(value)}


class _Source:
    """Builds Python expressions, and keeps the functions that they call."""

    def __init__(self) -> None:
        self._globals: dict[str, Any] = {}

    def call(self, function: Callable[..., Any] | None, *arguments: str) -> str:
        """Return the expression that calls ``function``. None stands for the identity."""
        return f"{self._bind(function)}({', '.join(arguments)})" if function else arguments[0]

    def copy(self, field: Any, hint: Any, value: str, reader: _Convert | None) -> tuple[str, str]:
        """Return the expression that encodes ``value`` for ``field``, and the one that decodes that field of ``message``."""
        received = f"message.{field.name}"
        is_optional = NoneType in get_args(hint)
        is_repeated = get_origin(hint) is tuple
        write, read = _find_conversions(field, get_args(hint)[0] if is_optional or is_repeated else hint)
        if is_repeated:
            items = f"{received}[:]"  # Slicing a repeated field is several times faster than iterating over it.
            encoded = f"[*map({self._bind(write)}, {value})]" if write else value
            if reader:
                return encoded, self.call(reader, items)
            return encoded, f"tuple(map({self._bind(read)}, {items}))" if read else f"tuple({items})"
        encoded = self.call(write, value)
        decoded = self.call(reader or read, received)
        if is_optional:
            is_present = f"message.HasField({field.name!r})" if field.has_presence else received
            return f"None if {value} is None else {encoded}", f"{decoded} if {is_present} else None"
        return encoded, decoded

    def compile(self, name: str, parameter: str, *statements: str) -> Any:
        exec("\n ".join((f"def {name}({parameter}):", *statements)), self._globals)  # noqa: S102 - only our own field names
        return self._globals[name]

    def _bind(self, function: Callable[..., Any]) -> str:
        self._globals[name := f"f{len(self._globals)}"] = function
        return name


def _find_conversions(field: Any, hint: Any) -> tuple[_Convert | None, _Convert | None]:
    """Return the functions that encode and decode one item of a field. A scalar needs none."""
    if field.message_type:
        message = GetMessageClass(field.message_type)
        wire = _nested.get(message) or register(derive(message, hint))
        return wire.write, wire.read
    if field.enum_type:
        return map_enum(field.enum_type, hint)
    return (lambda member: member.value, hint) if isinstance(hint, EnumMeta) else (None, None)
