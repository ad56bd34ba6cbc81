"""Checks a short run of ``kvferry bench turns`` on real engines."""

import json
import subprocess

from tests.kvferry.bench.turns_model import write_model


def check_turns(command, directory, environment=None, peer_lacks=()):
    """Every turn must count and agree with one engine's, except on the APIs that the peer's router lacks."""
    results = directory / "turns.json"
    files = f"--model={write_model(directory / 'model')}", f"--json-file={results}"
    sizes = "--cached-tokens=4000", "--new-tokens=128", "--turns=1", "--tpot-seconds=1", "--pool-bytes=32MiB"
    subprocess.run([*command, *files, *sizes], env=environment, check=True)
    check_report(json.loads(results.read_text()), peer_lacks)


def check_report(report, peer_lacks):
    assert len(report["cases"]) == 16
    for result in report["cases"]:
        single, kvferry, peer = result["rows"]
        for row in (single, kvferry) if result["case"]["api"].startswith(peer_lacks) else (single, kvferry, peer):
            assert (row["flaws"], row["num_different"]) == ({}, 0), (result["case"], row["setup"])
        assert {part.split()[-1] for part in kvferry["cpu_seconds"]} == {"router", "sidecar", "api", "core"}
        assert sum(kvferry["stage_seconds"].values()) > 0
    outputs = {result["turns"]["single"][0]["text"] for result in report["cases"]}
    assert len(outputs) > 4, "equal outputs prove nothing unless they depend on the prompt"
    assert [row["flaws"] for row in report["long_outputs"]["rows"]] == [{}, {}]
