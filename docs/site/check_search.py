"""Types each line of ``questions.txt`` into the built site's search: ``make test-search``.

It fails unless an answer is among the first three results. Chromium or Chrome must be on the path.
"""

import shutil
from pathlib import Path
from urllib.parse import urlsplit

from playwright.sync_api import Page, expect, sync_playwright

SITE = Path(__file__).resolve().parents[2] / "build" / "site"
QUESTIONS = Path(__file__).with_name("questions.txt")
BROWSERS = ("chromium", "chromium-browser", "google-chrome")
NUM_RESULTS = 3


def search(page: Page, question: str) -> list[str]:
    """Returns the first results, each in the form ``training/memory#the-memory-limit``."""
    box, status = page.get_by_role("combobox"), page.locator("dialog [role=status]")
    box.fill("")
    expect(status).to_be_empty(timeout=60_000)  # The index is ready, and old results are gone.
    box.fill(question)
    results = page.get_by_role("option")
    expect(results.first, f"nothing was found for {question!r}").to_be_visible()
    links = [urlsplit(x.get_attribute("href") or "") for x in results.all()[:NUM_RESULTS]]
    return [f"{x.path.rpartition('docs/')[2].removesuffix('.html')}#{x.fragment}" for x in links]


def main() -> None:
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    if browser is None:
        raise SystemExit(f"No browser was found; install one of: {', '.join(BROWSERS)}.")
    lines = [x for x in QUESTIONS.read_text("utf-8").splitlines() if not x.startswith("#")]
    num_failed = 0
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=browser).new_page()
        page.goto((SITE / "index.html").as_uri())
        page.locator(".md-search__button").click()
        for line in lines:
            question, answers = line.split(" | ")
            results = search(page, question)
            pages = [result.partition("#")[0] for result in results]
            if set(answers.split()).isdisjoint(results + pages):
                num_failed += 1
                print(f"{question!r} finds {', '.join(results)}; expected {answers}")
    print(f"{len(lines) - num_failed} passed, {num_failed} failed")
    raise SystemExit(num_failed > 0)


if __name__ == "__main__":
    main()
