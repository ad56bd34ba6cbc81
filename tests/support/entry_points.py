"""Lists and checks the functions that start and guard an adapter's parts."""

import inspect


def list_entry_points(adapter):
    """Return each ``start`` and ``guard`` with its place."""
    parts = list(adapter.core)
    for feature in adapter.features:
        parts += feature.parts
    entry_points = []
    for part in parts:
        entry_points += [(part.place, function) for function in (part.start, part.guard) if function]
    return entry_points


def check_entry_points(adapter, contexts):
    """Import each entry point, which also checks the names of its hooks. Use it in the engine's environment.

    Each must accept the type that ``contexts`` names for its place. The other places pass None.
    """
    for place, function in list_entry_points(adapter):
        context, *_ = inspect.signature(function.load()).parameters.values()
        accepted = context.annotation.split(" | ")
        assert contexts.get(place, "None") in accepted or accepted == ["object"], f"{function} does not fit the {place}"
