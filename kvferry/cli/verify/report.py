"""Writes the report of ``kvferry verify``, without anything that names a host."""

from __future__ import annotations

import html
import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from kvferry import __version__
from kvferry.cli.verify.results import NOT_TESTED, NOTES, OFF, Row, has_passed
from kvferry.proto import admin_pb2 as pb

_STYLE = (
    "body{font:15px system-ui;margin:2em}table{border-collapse:collapse;margin-bottom:2em}"
    "td,th{border:1px solid #bbb;padding:.3em .7em;text-align:left;vertical-align:top}"
)


def build_report(
    rows: Sequence[Row], instances: Mapping[str, pb.Instance], engines: Mapping[str, pb.EngineDescription]
) -> dict[str, Any]:
    """Return the report. Instances and models get neutral names, because theirs can contain hosts and paths."""
    aliases = dict[str, str]()
    counts = Counter[str]()
    for name, instance in instances.items():
        for original, kind in ((name, instance.role or "instance"), (instance.model, "model")):
            if original and original not in aliases:
                aliases[original] = f"{kind}-{counts[kind]}"
                counts[kind] += 1
        aliases |= {instance.url: aliases[name]} if instance.url else {}
    names = "|".join(map(re.escape, sorted(aliases, key=len, reverse=True)))

    def rename(value: Any) -> Any:
        if isinstance(value, Mapping):
            return {key: each if key in ("check", "outcome") else rename(each) for key, each in value.items()}
        if isinstance(value, list):
            return [*map(rename, value)]
        is_text = isinstance(value, str) and names
        return re.sub(rf"(?<![\w.-])(?:{names})(?![\w-])", lambda found: aliases[found[0]], value) if is_text else value

    # The cause in an error may be any text from a library or an engine, so only the message before it is kept.
    results = []
    notes = []
    for row in rows:
        detail = row.detail.partition(": ")[0] if row.outcome in (NOT_TESTED, OFF) else row.detail
        if row.outcome in NOTES:
            notes.append({"check": row.check, "route": row.route, "outcome": row.outcome, "detail": detail})
        else:
            results.append(asdict(row) | {"detail": detail})
    described = {
        aliases[name]: {
            "model": aliases.get(instance.model, ""),
            "engine": instance.engine,
            "tiers": ", ".join(each.tier for each in instance.tiers),
            **dict(sorted(engines[name].details.items() if name in engines else ())),
        }
        for name, instance in instances.items()
    }
    return {
        "kvferry": __version__,
        "passed": has_passed(rows),
        "results": rename(results),
        "notes": rename(notes),
        "instances": described,
    }


def render_json(report: Mapping[str, Any]) -> str:
    return json.dumps(report, indent=2) + "\n"


def render_html(report: Mapping[str, Any]) -> str:
    title = f"kvferry verify {'passed' if report['passed'] else 'did not pass'}"
    instances = report["instances"]
    columns = ("check", "route", "outcome", "detail")
    fields = dict.fromkeys(name for each in instances.values() for name in each)
    rows = [*report["results"], *report.get("notes", ())]
    results = _render_table(columns, ([row[name] for name in columns] for row in rows))
    settings = _render_table(("", *instances), ([name, *(each.get(name, "") for each in instances.values())] for name in fields))
    return (
        f'<!doctype html>\n<html lang="en"><meta charset="utf-8"><title>{title}</title><style>{_STYLE}</style>\n'
        f"<h1>{title}</h1><p>Version {html.escape(report['kvferry'])}</p>\n{results}<h2>Instances</h2>\n{settings}</html>\n"
    )


def _render_table(header: Iterable[str], rows: Iterable[Iterable[object]]) -> str:
    def render(tag: str, cells: Iterable[object]) -> str:
        return "<tr>" + "".join(f"<{tag}>{html.escape(str(cell))}</{tag}>" for cell in cells) + "</tr>\n"

    return f"<table>\n{render('th', header)}{''.join(render('td', row) for row in rows)}</table>\n"
