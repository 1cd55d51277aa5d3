"""The README's code runs, and the links of all pages exist."""

import re
from pathlib import Path

import optax
import pytest
from jax.sharding import PartitionSpec as P

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text(encoding="utf-8")


@pytest.mark.slow
def test_its_code_runs():
    program, chains = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    # The tests already have eight devices, and the number can be set only once.
    program = re.sub(r"jax\.config\.update.*", "", program)
    names: dict = {}
    exec(program, names)
    assert names["metrics"]["loss"] < 0.01
    assert names["model"].layers[0].kernel.get_value().sharding.spec == P(None, "fsdp")
    for chain in re.split(r"(?=^# )", chains, flags=re.MULTILINE):
        names["tx"] = None
        exec(chain, names)
        assert isinstance(names["tx"], optax.GradientTransformation) or "import" in chain


@pytest.mark.slow
def test_each_chain_trains_in_the_program_above_it():
    program, chains = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    names: dict = {}
    exec(re.sub(r"jax\.config\.update.*", "", program), names)
    training = program[program.index("start, step = ") :]
    for chain in re.split(r"(?=^# )", chains, flags=re.MULTILINE):
        exec(chain, names)
        if "import" not in chain:
            exec(training, names)
            assert names["metrics"]["loss"] < 0.1, chain


def test_links_lead_somewhere():
    """The links of every page for readers; the site's build also checks anchors."""
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/*.md")]
    for page in [*pages, *ROOT.glob("experiments/**/*.md")]:
        text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
        for link in re.findall(r"\]\(([^)#\s]+)[^)]*\)", text):
            if "://" not in link:
                assert (page.parent / link).exists(), f"{page.relative_to(ROOT)}: {link}"
