"""Runs ``kvferry verify`` and single audits against a router."""

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import httpx

from tests.support import healthy_fleets

ADMIN_KEY = "an-admin-key-for-audits"
AUDIT_KEY = hashlib.sha256(ADMIN_KEY.encode()).hexdigest()  # A router with only that admin key uses it too.
CONTINUATIONS = ("turn", "move", "failover")
CHECKS = ("hand-off", "speed", "memory", "disk", "peer", "object", "load", *CONTINUATIONS)
PLACE = ("instance", "rank", "layer", "block", "source")


def verify(url, *flags):
    """Return the command's exit status, its rows by check, and the text of its report."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "report.json")
        command = (sys.executable, "-m", "kvferry.cli", "verify", f"--router={url}", f"--report={path}", *flags)
        done = subprocess.run(
            command, env=os.environ | {"KVFERRY_ADMIN_KEY": ADMIN_KEY}, capture_output=True, text=True, check=False
        )
        print(done.stdout)
        assert path.exists(), done.stderr
        rows = {}
        for row in json.loads(text := path.read_text())["results"]:
            rows.setdefault(row["check"], []).append(row)
    return done.returncode, rows, text


def check_passes(url, checks, *flags):
    """Require that these checks pass, that no others but CONTINUATIONS run, and that no block stays stored. Return the report."""
    status, rows, report = verify(url, *flags)
    slow = [row for row in rows.get("speed", ()) if row["outcome"] == "slow"]  # That depends on the machine's load.
    outcomes = {check: {"right" if row in slow else row["outcome"] for row in each} for check, each in rows.items()}
    checks = {*checks, *rows.keys() & CONTINUATIONS}
    assert (outcomes, status) == ({check: {"right"} for check in checks}, int(bool(slow)))
    assert not [each for each in call(url, "ListPrefixes")["prefixes"] if each["tenant"].startswith("kvferry-verify")]
    return report


def verify_fleet(url):
    """With ``--verify-fleets``, require that the whole command exits with 0, and end the test."""
    if healthy_fleets.IS_ON:
        assert verify(url)[0] == 0
        raise healthy_fleets.FleetVerifiedError


def select(*checks):
    """Return the flag that skips all other checks."""
    return "--skip=" + ",".join(each for each in CHECKS if each not in checks)


def find_faults(url, check):
    """Run one check, which must fail. Return the places of its findings, with the report's names for the instances."""
    status, rows, _ = verify(url, select(check))
    assert status == 1
    return {tuple(row["finding"][name] for name in PLACE) for row in rows[check] if row["outcome"] == "wrong"}


def call(url, method, **body):
    headers = {"authorization": f"Bearer {ADMIN_KEY}"}
    response = httpx.post(f"{str(url).rstrip('/')}/admin/api/{method}", json=body, headers=headers, timeout=600, trust_env=False)
    assert response.is_success, response.text
    return response.json()


def audit(url, names, tokens, **fields):
    return call(url, "AuditPrompt", instances=[{"name": name} for name in names], token_ids=tokens, **fields)


def get_place(answer):
    assert answer["outcome"] == "wrong", answer
    return tuple(answer["finding"][name] for name in PLACE)


def count_stored(url, tokens, **query):
    matches = call(url, "LocatePrefix", prefix={"token_ids": tokens, **query})["matches"]
    return sum(tier["numBlocks"] for match in matches for tier in match["tiers"] if tier["tier"] != "engine")
