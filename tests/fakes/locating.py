"""Asks a router's admin API what the engines cache."""

from tests.fakes.verify import ADMIN_KEY

LOCATE_PATH = "/admin/api/LocatePrefix"


def build_lookup(tokens):
    """Return the arguments of a POST to ``LOCATE_PATH``."""
    return {"json": {"prefix": {"token_ids": tokens}}, "headers": {"authorization": f"Bearer {ADMIN_KEY}"}}


def count_engine_blocks(response):
    """Return the most blocks of the prompt that one engine has."""
    counts = [0]
    for match in response.raise_for_status().json()["matches"]:
        counts += [each["numBlocks"] for each in match["tiers"] if each["tier"] == "engine"]
    return max(counts)
