"""The figures that the README repeats follow the pages that own them."""

import runpy
import shutil

import pytest


@pytest.fixture
def run_headline(tmp_path, pytestconfig):
    root = pytestconfig.rootpath
    shutil.copytree(root / "docs", tmp_path / "docs", ignore=shutil.ignore_patterns("images"))
    shutil.copy(root / "README.md", tmp_path)
    main = runpy.run_path(str(root / "docs/headline.py"))["main"]
    return lambda *flags: main(flags, tmp_path)


@pytest.mark.parametrize(
    ("page", "row"),
    [
        ("contributing/benchmarks.md", "| shm | kvferry | 2 |"),
        ("contributing/benchmarks.md", "| Put, 1 MiB |"),
        ("contributing/benchmarks.md", "| Throughput |"),
        ("operate/scheduling.md", "| Mooncake conversation |"),
        ("reference/benchmarks.md", "| Prefix hit ratio |"),
    ],
)
def test_figure_that_changes_on_its_own_page_fails_the_check_until_the_readme_is_regenerated(run_headline, tmp_path, page, row):
    assert run_headline("--check") == 0
    path = tmp_path / "docs" / page
    text = path.read_text()
    figures = text.partition(row)[2].partition("\n")[0]
    path.write_text(text.replace(row + figures, row + figures.replace(".", "777.")))
    assert run_headline("--check") == 1
    assert run_headline() == 0
    assert "777." in (tmp_path / "README.md").read_text()
    assert run_headline("--check") == 0


def test_row_that_has_left_its_page_is_named(run_headline, tmp_path):
    path = tmp_path / "docs/operate/scheduling.md"
    path.write_text(path.read_text().replace("| Mooncake conversation |", "| Another trace |"))
    with pytest.raises(LookupError, match=r"scheduling\.md.*Mooncake conversation"):
        run_headline("--check")
