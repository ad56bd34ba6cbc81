"""Reads, writes and compares the JSON snapshots in ``released/COMMIT/``.

The checks need ``redis-server``, but neither an engine nor git history. The HTTP check has no real workers, so it leaves the
fields of completions and of per-node admin data to the router's tests.

Fix a failure in the code, never in the snapshots. To record a new release, add its commit to ``RELEASES``. Then run the
recorders in an export of that commit. Keep the stored data of every release, and the interface of only the latest::

    checkout=$PWD
    mkdir ../release && git archive b9dbf204c | tar -x -C ../release && cd ../release
    rm -r tests/compat && ln -s "$checkout/tests/compat" tests/compat
    export PYTHONPATH=$PWD
    "$checkout/.venv/bin/python" -m tests.compat.record_interface
    "$checkout/.venv/bin/python" -m tests.compat.record_data
    "$checkout/.venv/bin/python" -m tests.compat.record_stores
    "$checkout/.venv/bin/python" -m tests.compat.erased
    "$checkout/.venv/bin/python" -m tests.compat.trails record
    "$checkout/.venv/bin/python" -m tests.compat.vllm_caches "$checkout/.venv-vllm-0.36.0/bin/python"

Only the first two releases stored each rank's heads separately: ``record_shards COMMIT`` runs in their exports, with that
release's ``router`` extra installed.
"""

import json
from pathlib import Path

RELEASED = Path(__file__).parent / "released"
RELEASES = ("0a052db", "7078a28", "fed1a3c", "4d4d3033", "944557f7", "45f9c3b9", "97bb76ba", "b9dbf204c")
FIRST = RELEASES[0]
LATEST = RELEASES[-1]


def list_releases(name):
    """Return the releases that have the recorded file or directory ``name``."""
    releases = [release for release in RELEASES if (RELEASED / release / name).exists()]
    assert releases, f"no release has recorded {name}"
    return releases


def load(name, release=FIRST):
    return json.loads((RELEASED / release / f"{name}.json").read_text())


def save(name, entries):
    """Write a snapshot of the latest release, with one entry per line."""
    lines = [f"{json.dumps(key)}: {json.dumps(value, sort_keys=True)}" for key, value in sorted(entries.items())]
    (RELEASED / LATEST).mkdir(exist_ok=True)
    (RELEASED / LATEST / f"{name}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


def find_changes(old, new, path=""):
    """Yield a line for each value of ``old`` that ``new`` lacks or has changed. Added keys are not changes."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            yield from find_changes(value, new[key], f"{path} {key}") if key in new else [f"{path} {key}: missing"]
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for pair in zip(old, new, strict=True):
            yield from find_changes(*pair, path)
    elif old != new:
        yield f"{path}: was {old!r}, is {new!r}"
