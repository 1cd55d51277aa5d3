"""The names by which ``make bench`` and the pages start the benchmarks."""

import importlib.util
import re
from pathlib import Path

from benchmarks import FOLDERS

ROOT = Path(__file__).parents[2]


def test_every_name_in_the_table_the_makefile_and_the_pages_is_a_program():
    names = {name for programs in FOLDERS.values() for name in programs}
    pages = [page for top in ("benchmarks", "docs") for page in (ROOT / top).rglob("*.md")]
    for file in [ROOT / "Makefile", ROOT / "README.md", *pages]:
        text = file.read_text("utf-8")
        names.update(re.findall(r"python -m benchmarks\.([\w.]*\w)", text))
        for listed in re.findall(r'BENCHMARKS(?: \?= (.+)|="([\w. ]+)"|=(\w+(?:\.\w+)?))', text):
            names.update("".join(listed).split())
    for name in names:
        spec = importlib.util.find_spec(f"benchmarks.{name}")
        assert spec, name
        file = Path(spec.origin)
        if spec.submodule_search_locations:
            file = file.with_name("__main__.py")
        assert '__name__ == "__main__"' in file.read_text("utf-8"), name
