"""What an island tells the store about its run."""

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
"""The further options that an export and a newcomer need; none follows the data."""

_TOKENS_OF_A_DOCUMENT = 256
"""The weight of a private document in a round; its real length would tell of the data."""


def job_info(job: Job[Any], shared: dict[str, Any], pooled: Mapping[str, Any] | None) -> JobInfo:
    """The description of a command's job.

    The store keeps the options for an export and for newcomers, so whoever can read it sees the
    names of the first island's files. A private island stores only options that do not follow its
    data.
    """
    options, recipe = job.options, command_of(job.options)
    given, shape = json.loads(to_json(options)), json.loads(to_json(job.model_config))
    if job.layout.privacy is not None:
        given = {name: given[name] for name in (*SHARED, *_FOR_OTHERS) if name in given}
        # How the island computes the model may follow the length of its longest document.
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
