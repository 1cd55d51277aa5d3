"""Builds the documentation site: ``python docs/site/build.py``.

The site contains the repository's Markdown files and an API reference from the docstrings. The
build fails on warnings, dead links, and fonts or scripts from other hosts.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from check import check_site
from configuration import configuration
from pages import copy_pages
from public import ROOT
from reference import method_pages, write_reference
from search import write_search_worker

WORK = ROOT / ".cache" / "site"
SITE = ROOT / "build" / "site"


def main() -> None:
    method_pages()  # checks their links before the long part
    shutil.rmtree(WORK, ignore_errors=True)
    pages = WORK / "pages"
    paths = copy_pages(pages)
    references = write_reference(pages)
    shutil.copytree(Path(__file__).parent / "assets", pages / "assets")
    # YAML parsers accept JSON.
    config = json.dumps(configuration(paths, references), indent=2)
    (WORK / "mkdocs.yml").write_text(config, encoding="utf-8")
    command = [sys.executable, "-m", "zensical", "build", "--clean", "--strict"]
    done = subprocess.run(
        [*command, "--config-file", "mkdocs.yml"],
        cwd=WORK,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parent)},  # for reference.py
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    print(done.stdout)
    if done.returncode or "griffe: " in done.stdout:  # warnings about docstrings
        raise SystemExit("The site was not built without warnings; they stand above.")
    for page in (WORK / "html").rglob("*.html"):
        page.write_text(with_whole_options(page.read_text(encoding="utf-8")), encoding="utf-8")
    write_search_worker(WORK / "html")
    num_pages = check_site(WORK / "html")
    shutil.rmtree(SITE, ignore_errors=True)
    shutil.copytree(WORK / "html", SITE)
    print(f"{num_pages} pages: open {SITE / 'index.html'}")


def with_whole_options(html: str) -> str:
    """Marks the options in inline code, which a narrow column would break after any hyphen."""

    def marked(code: re.Match[str]) -> str:
        return re.sub(r"--\w[\w.-]*", r'<span class="option">\g<0></span>', code[0])

    return re.sub(r"<code>[^<]*</code>", marked, html)


if __name__ == "__main__":
    main()
