"""The manual's support matrix agrees with the table of recipes, which the engines' suites run."""

import re
from collections import Counter
from pathlib import Path

import pytest

from tests.support.recipes import KINDS, find_required_change, list_recipes

PAGE = (Path(__file__).parents[2] / "docs/reference/models.md").read_text()
NEEDS_NO_SETTING = re.compile(r"(tokens|KV|bytes)( \([\d, ]+\))?")


def read_table(heading):
    """Return the rows of the first table after a heading."""
    table = re.search(r"(^\|.*\n)+", PAGE.partition(f"# {heading}\n")[2], re.MULTILINE)[0]
    header, _, *rows = ([cell.strip() for cell in line.split("|")] for line in table.splitlines())
    return [dict(zip(header, row, strict=True)) for row in rows]


@pytest.mark.parametrize(("engine", "heading"), [("vllm", "Support matrix"), ("sglang", "SGLang")])
def test_matrix_lists_each_recipes_model_and_parallelism_as_tested_without_a_setting(engine, heading):
    rows = read_table(heading)
    for recipe in list_recipes(engine):
        if find_required_change(recipe) == "--dcp-size":
            continue
        [row] = [each for each in rows if KINDS[recipe.kind] in each["Model families"].split(", ")]
        is_used = {"Hand-off": True, "Unequal TP": recipe.prefill["tp"] != recipe.decode["tp"], "CP": "dcp" in recipe.decode}
        for column in filter(is_used.get, is_used):
            assert NEEDS_NO_SETTING.fullmatch(row[column]), (recipe.name, column)


def test_manual_counts_the_recipes_and_lists_those_that_need_a_change():
    counts = Counter()
    for recipe in list_recipes("vllm") + list_recipes("sglang"):
        counts[find_required_change(recipe)] += recipe.num_published
    assert f"Of its {counts.total()} recipes, {counts[None]} need only" in PAGE
    del counts[None]
    assert {row["Flag"].strip("`"): int(row["Recipes"]) for row in read_table("Published recipes")} == counts
