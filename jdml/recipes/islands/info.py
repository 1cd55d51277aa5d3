"""Builds the run description that a training command writes to the island store.

Islands are independent machines that train one model through a shared folder or bucket (the store).
``jdml export`` and joining islands read the description to rebuild the model and options.
"""

import json
from collections.abc import Mapping
from typing import Any

from jdml.islands import JobInfo
from jdml.islands.job.records import to_json
from jdml.recipes.islands.shared import SHARED, as_bytes, command_of
from jdml.recipes.job.job import Job

_FOR_OTHERS = (
    *("steps", "model", "adapter", "frozen_dtype", "save_dtype", "train_tokens"),
    *("tokenizer", "vocab_size", "preset", "published"),
)
"""Additional options that exports and joining islands need. None depends on the data."""

_TOKENS_OF_A_DOCUMENT = 256
"""Nominal document length for weighting a private island's updates; the real one would leak."""


def job_info(job: Job[Any], shared: dict[str, Any], pooled: Mapping[str, Any] | None) -> JobInfo:
    """Returns the description of ``job`` for the store.

    It includes the options, so anyone who can read the store sees the first island's file names. An
    island with differential privacy stores only options that do not depend on its data.
    """
    options, recipe = job.options, command_of(job.options)
    given, shape = json.loads(to_json(options)), json.loads(to_json(job.model_config))
    if job.layout.privacy is not None:
        given = {name: given[name] for name in (*SHARED, *_FOR_OTHERS) if name in given}
        # Omit execution settings, which may depend on the length of the longest document.
        shape = shared["model"] | {"dtype": shape["dtype"]}
        if recipe == "train":
            given["model"] = shape
    return JobInfo(
        shared=shared,
        about={"recipe": recipe, "options": given, "model": shape},
        files=as_bytes(job.files),
        pooled=pooled,
        private_weight=_TOKENS_OF_A_DOCUMENT * job.layout.batch,
    )
