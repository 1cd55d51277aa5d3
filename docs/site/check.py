"""Checks the built site: links and entries must exist, and nothing may come from other hosts."""

from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

from public import anchors


class Page(HTMLParser):
    """Links, anchors and loaded files of one page."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        self.loaded: list[str] = []
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        found = {name: value or "" for name, value in attrs}
        self.anchors |= {found[name] for name in ("id", "name") if name in found}
        if tag == "a" and "href" in found:
            self.links.append(found["href"])
        elif tag == "link" and found.get("rel") != "canonical":
            self.loaded.append(found.get("href", ""))
        elif "src" in found:
            self.loaded.append(found["src"])


def check_site(site: Path) -> int:
    """Returns the number of pages; ends the program with a list of errors if there are any."""
    pages = {path: Page(path.read_text(encoding="utf-8")) for path in site.rglob("*.html")}
    faults = []
    for path, page in pages.items():
        if path.name == "404.html":  # its links are relative to the missing page
            continue
        name = path.relative_to(site)
        faults += [f"{name} loads {x}" for x in page.loaded if urlsplit(x).netloc]
        for link in {*page.links, *page.loaded}:
            parts = urlsplit(link)
            if parts.scheme or parts.netloc:
                continue
            target = (path.parent / unquote(parts.path)).resolve() if parts.path else path
            if target.is_dir():
                target = target / "index.html"
            if not target.exists():
                faults.append(f"{name}: {link} leads nowhere")
            elif target in pages and unquote(parts.fragment) not in {"", *pages[target].anchors}:
                faults.append(f"{name}: {link} has no such heading")
    for anchor, package in anchors().items():
        if anchor not in pages[site / "reference" / f"{package}.html"].anchors:
            faults.append(f"{anchor} is public and has no entry")
    if faults:
        raise SystemExit("\n".join([*sorted(faults), f"{len(faults)} faults"]))
    return len(pages)
