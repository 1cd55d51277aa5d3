"""Makes the site's search answer whole questions, also in pages that are opened as files.

Zensical's search requires every word of a query, so most questions and pasted errors find nothing.
Its worker is replaced by one that uses Lunr, which stems words and ranks partial matches.
"""

import json
from importlib import resources
from pathlib import Path

# Unless the name of a polyfill has "iframe-worker", the plugin "offline" loads one from a CDN.
WORKER_SHIM = "assets/instead-of-iframe-worker.js"


def write_search_worker(site: Path) -> None:
    """Replaces the search's worker in a built site."""
    lunr = resources.files("mkdocs") / "contrib/search/templates/search/lunr.js"
    adapter = Path(__file__).with_name("search_worker.js")
    source = "\n".join(file.read_text(encoding="utf-8") for file in (lunr, adapter))
    (worker,) = site.glob("assets/javascripts/workers/search.*.js")
    worker.write_text(source, encoding="utf-8")
    # Browsers start no worker from a file, so this script starts it from its text.
    script = f"""if (location.protocol === "file:") {{
  const source = {json.dumps(source)};
  window.Worker = class extends Worker {{
    constructor() {{
      super(URL.createObjectURL(new Blob([source], {{ type: "text/javascript" }})));
    }}
  }};
}}
"""
    (site / WORKER_SHIM).write_text(script, encoding="utf-8")
