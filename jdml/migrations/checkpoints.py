"""Migrates the records of checkpoints, and infers the entries that earlier releases did not write.

A Trainer's record has ``inputs.rules``, the version of its state's form. It is missing up to jdml
0.4, and later releases up to 0.10 wrote 1 while they continued such a run.

The ``migrate_*`` functions for a state may add these entries to a record:

- ``filled``: the number with which to fill each leaf that the checkpoint lacks;
- ``copied``: the saved leaf to copy for each leaf that it lacks;
- ``from_script``: the weights that it lacks, and that the script must supply;
- ``cast``: the saved leaves that may be converted to another dtype;
- ``notes``: messages for the user.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from jdml._checks import quoted

Record = dict[str, Any]

_FORMER_DEFAULTS = {("TransformerConfig", "attention"): "full"}


def migrate_record(record: Record) -> Record:
    """Returns today's form of a checkpoint's record."""
    # From 0.6 to 0.10, ADMM had a leaf that told whether the run began with a fixed penalty.
    leaves = dict(record["leaves"])
    for path in record["leaves"]:
        if path.endswith("chosen/factor"):
            leaves.pop(path.removesuffix("factor") + "is_used", None)
    return {"upper_digests": {}} | record | {"leaves": leaves}


def migrate_tree(record: Record, paths: Collection[str]) -> Record:
    """Returns the record from which to restore any tree with these leaf paths."""
    missing = [path for path in paths if path not in record["leaves"]]
    filled = _start_admm_penalty(record, missing)
    notes = []
    if adapters := _find_new_adapters(record, missing):
        # An adapter whose two factors are zero has no output and no gradient.
        filled |= dict.fromkeys(adapters, 0)
        layers = {path.rpartition("/lora/")[0] for path in adapters}
        names = sorted(x.removeprefix("params/") for x in layers if x.startswith("params/"))
        notes.append(f"the run began without adapters for {quoted(names)}, so these stay zero")
    return record | {"filled": filled, "notes": notes}


def migrate_trainer_state(record: Record, paths: Collection[str]) -> Record:
    """Returns the record from which to restore a Trainer's state with these leaf paths.

    Up to 0.4, a run did not keep what its loss wrote to the model. Its checkpoints lack the frozen
    weights that the loss overwrites, and store the model's state in its initial dtypes, which may
    be narrower than those that the loss gives it. Its moving average had no count of updates, and
    did not cover the model's statistics.
    """
    if not record:
        return record
    record = migrate_tree(record, paths)
    inputs, saved = record.get("inputs", {}), record["leaves"]
    if inputs.get("rules", 1) > 1:
        return record
    frozen = inputs.get("frozen", {})
    still_frozen = {path: digest for path, digest in frozen.items() if path not in paths}
    copied = {}
    if any(path.startswith("model_state/average") for path in saved):
        copied["model_state/steps"] = "step"
        for path in paths:
            if path.startswith("model_state/statistics"):
                copied[path] = path.replace("statistics", "model", 1)
    return record | {
        "inputs": inputs | {"frozen": still_frozen},
        "copied": {path: source for path, source in copied.items() if path in paths},
        "from_script": [path for path in frozen if path in paths and path not in record["filled"]],
        "cast": [path for path in saved if path.startswith("model_state/")],
    }


def _start_admm_penalty(record: Record, missing: Collection[str]) -> dict[str, float]:
    """Fills what ADMM lacked: up to 0.5 the automatic penalty, and up to 0.11 its other choices."""
    zeros = "chosen/sizes", "chosen/extra_relaxation", "chosen/shift", "round_sums"
    start = dict.fromkeys(zeros, 0) | {"chosen/factor": 1, "chosen/boost": 1}
    filled: dict[str, float] = {}
    for path in missing:
        for field, value in start.items():
            if path.endswith(field) and path.removesuffix(field) + "rho" in record["leaves"]:
                filled[path] = value
    return filled


def _find_new_adapters(record: Record, missing: Collection[str]) -> list[str]:
    """Up to 0.4, ``add_lora`` reached fewer layers. Returns the other adapters and their state."""
    is_of_0_4 = _get_release(record) <= (0, 4) or record.get("inputs", {}).get("rules") == 1
    adapted = {path.rpartition("/lora/")[0] for path in record["leaves"] if "/lora/" in path}
    if not (is_of_0_4 and adapted):
        return []
    # A missing moment of a saved adapter belongs to a new optimizer, which initializes it.
    saved_layers = tuple(x.removeprefix("params") for x in adapted if x.startswith("params/"))
    adapters = (path for path in missing if "/lora/" in path)
    return [path for path in adapters if not path.rpartition("/lora/")[0].endswith(saved_layers)]


def _get_release(record: Record) -> tuple[int, int]:
    major, minor, *_ = record.get("jdml", "0.1").split(".")
    return int(major), int(minor)


def migrate_best_model(
    record: Record, model: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Splits the arrays of a run's last model by whether its best model has them.

    Returns:
      Those that it has, in its dtypes, and a substitute for each of the others, both by path.
    """
    stored, substitutes = {}, {}
    for path, leaf in model.items():
        if (info := record["leaves"].get(path)) is None:
            substitutes[path] = leaf * 0 if "/lora/" in path else leaf
        elif info["dtype"] == str(leaf.dtype):
            stored[path] = leaf
        else:
            stored[path] = leaf.astype(info["dtype"])
    return stored, substitutes


def is_former_default(config: Any, name: str, value: Any) -> bool:
    """Checks for an earlier default of a dataclass's field that acts like the current one."""
    key = type(config).__name__, name
    return key in _FORMER_DEFAULTS and value == _FORMER_DEFAULTS[key]


def infer_per_worker_paths(record: Record) -> frozenset[str]:
    """Returns the leaves that may have a worker dim; up to 0.4, no record lists them."""
    paths = record["leaves"]
    # Methods with per-worker models have a `steps` field.
    has_local_models = any(x.startswith("opt_state/") and x.endswith("/steps") for x in paths)
    return frozenset(x for x in paths if has_local_models or x.startswith("model_state/"))


def infer_result_trees(record: Record) -> list[str]:
    """Returns the subtrees in which methods store the model; up to 0.5, no record lists them."""
    # Only ADMM and elastic averaging had one, and each is recognized by a field beside it.
    trees = []
    for path in record["leaves"]:
        for field, result in (("metrics/admm_rho", "z"), ("steps", "center")):
            if path.startswith("opt_state/") and path.endswith(f"/{field}"):
                trees.append(path.removesuffix(field) + result)
    return trees


def infer_frozen_by_chain(record: Record) -> set[str]:
    """Up to 0.8, a weight that the Optax chain freezes is known only by its unchanged value."""
    initial = record.get("inputs", {}).get("initial", {})
    return {path for path, digest in initial.items() if record["digests"].get(path) == digest}


def has_unrecorded_best_step(records: Sequence[Record]) -> bool:
    """Checks for a step that only ``best_metric`` can have kept, which 0.7 did not record."""
    if not records or "keep" not in (newest := records[-1]) or _get_release(newest) >= (0, 8):
        return False
    keep_every = newest.get("keep_every")
    older_steps = [record["step"] for record in records[: -newest["keep"]]]
    return any(not keep_every or step % keep_every for step in older_steps)
