"""``python -m tests.benchmarks eviction`` reads a trace however it was saved, or names the file, the line and the cause."""

import bz2
import gzip
import json
import lzma

import pytest

from tests.benchmarks.runner import run_benchmark

LINES = [
    '{"timestamp": 0, "hash_ids": [1, 2, 3], "user": "José"}\n',
    '{"timestamp": 5000, "hash_ids": [1, 2, 4]}\n',
    '{"timestamp": 60000, "hash_ids": [1, 2, 3, 7]}\n',
]
TEXT = "".join(LINES)
DATA = TEXT.encode()
GZIP = gzip.compress(DATA)

VARIANTS = {
    "plain": DATA,
    "trailing blank line": DATA + b"\n",
    "blank lines": "\n \t\n".join(["", *LINES]).encode(),
    "no final newline": DATA.rstrip(),
    "crlf": DATA.replace(b"\n", b"\r\n") + b"\r\n",
    "cr": DATA.replace(b"\n", b"\r"),
    **{encoding: TEXT.encode(encoding) for encoding in ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252")},
    "concatenated with boms": b"".join(line.encode("utf-8-sig") for line in LINES),
    "line separator in a string": TEXT.replace("é", "\u2028").encode(),
    "gzip": GZIP,
    "gzip members": b"".join(gzip.compress(line.encode()) for line in LINES),
    "gzip of utf-16": gzip.compress(TEXT.encode("utf-16")),
    "bzip2": bz2.compress(DATA),
    "xz": lzma.compress(DATA),
    "quoted numbers": DATA.replace(b"5000", b'"5000"').replace(b"[1, 2, 4]", b'["1", "2", "0x4f"]'),
    "floats": DATA.replace(b"5000", b"5e3").replace(b"[1, 2, 4]", b"[1.0, 2.0, 4.0]"),
    "128-bit ids": DATA.replace(b"3", b"%d" % 2**127).replace(b" 4]", b" %d]" % (2**127 + 1)),
    "out of order": "".join(reversed(LINES)).encode(),
}


def request(timestamp="0", hash_ids="[1]"):
    return f'{{"timestamp": {timestamp}, "hash_ids": {hash_ids}}}'


BAD_LINES = {
    "nested arrays": ("[" * 200_000, "nested too deeply"),
    "nested objects": ('{"a":' * 200_000, "nested too deeply"),
    "truncated": (request()[:-2], "invalid JSON at column 32"),
    "csv": ("timestamp,hash_ids", "invalid JSON at column 1"),
    "array": (f"[{request()}]", "expected a JSON object, got an array"),
    "no timestamp": ("{}", "timestamp is missing"),
    "no ids": ('{"timestamp": 0}', "hash_ids is missing"),
    "repeated id": (request(hash_ids="[1, 2, 2]"), 'hash_ids repeats "2"'),
    "huge id": (request(hash_ids=f"[{'9' * 5000}]"), "too many digits"),
    **{
        f"timestamp {value[:12]}": (request(timestamp=value), "timestamp must be a finite number")
        for value in ("null", "true", "NaN", "1e999", "9" * 400, '"2024-01-02"', "[0]")
    },
    **{f"ids {value}": (request(hash_ids=value), "hash_ids must be an array") for value in ("null", "1", '""', "{}")},
    **{
        f"id {value}": (request(hash_ids=f"[{value}]"), "hash_ids must contain exact integers")
        for value in ("1.5", "1e19", "Infinity", "true", "null", "[1]", '""', r'"\ud800"')
    },
}

BAD_FILES = {
    "gzip without trailer": (GZIP[:-4], "line 4: the compressed data is truncated"),
    "gzip header only": (GZIP[:10], "line 1: the compressed data is truncated"),
    "gzip checksum": (GZIP[:-8] + bytes(8), "corrupt"),
    "gzip body": (GZIP[:10] + b"\xff" * 40, "corrupt"),
    "truncated bzip2": (VARIANTS["bzip2"][:30], "truncated"),
    "corrupt xz": (VARIANTS["xz"][:6] + bytes(40), "corrupt"),
    "truncated utf-16": (VARIANTS["utf-16"][:-5], "line 3: invalid JSON"),
    "indented array": (json.dumps([json.loads(line) for line in LINES], indent=2).encode(), "line 1: the file is a JSON array"),
    "zstd": (b"\x28\xb5\x2f\xfd" + bytes(8), "Zstandard"),
    "binary": (bytes(range(128, 256)), "line 1: invalid JSON"),
    "endless line": (gzip.compress(b"x" * 2**20) * 17, "line 1: the line is longer than"),
}


@pytest.fixture
def replay(tmp_path, capsys):
    def run(data, *, status=0, blocks=100):
        path = tmp_path / "requests.jsonl"
        path.write_bytes(data)
        assert run_benchmark(["eviction", f"--trace={path}", f"--blocks={blocks}", "--ttl=10", "--json"]) == status
        output = capsys.readouterr()
        return output.err if status else json.loads(output.out)

    return run


@pytest.mark.parametrize("name", VARIANTS)
def test_every_file_format_of_a_trace_gives_the_same_hit_ratios(name, replay):
    result = replay(VARIANTS[name])
    ratios = {row["policy"]: row["hit_ratio"] for row in result["rows"]}
    assert (result["requests"], result["asked"]) == (3, 10)
    # The second request hits two blocks and the third hits three, unless they have expired.
    assert (ratios["lru"], ratios["ttl"]) == (0.5, 0.2)


@pytest.mark.parametrize("name", BAD_LINES)
def test_bad_line_is_reported_with_file_line_and_cause(name, replay):
    line, cause = BAD_LINES[name]
    error = replay(f"{LINES[0]}\n{line}\n".encode(), status=2)
    assert "requests.jsonl, line 3" in error
    assert cause in error
    assert len(error) < 500


@pytest.mark.parametrize("name", BAD_FILES)
def test_error_for_an_invalid_trace_file_names_the_file_and_the_cause(name, replay):
    data, cause = BAD_FILES[name]
    error = replay(data, status=2)
    assert "requests.jsonl" in error
    assert cause in error


def test_trace_replay_simulates_a_trillion_block_pool_without_allocating_it(replay):
    rows = replay(DATA, blocks=10**12)["rows"]
    assert {(row["blocks"], row["hit_ratio"]) for row in rows if row["policy"] != "ttl"} == {(10**12, 0.5)}
