"""Keeps a finished run from returning its model to a script that describes another job.

With no step left, ``fit`` trains nothing, so a changed loss, seed or dataset would have no effect.
Checkpoints already describe the script and its data. This module adds an entry on the *call* of
``fit`` that saved them:

- ``first_step``: the step at which it began. A call that ends by then is an earlier stage of the
  script, and may have had other data.
- ``platform``: what can change the rounding of initial weights or batches, or a process's share.
- ``num_devices``: a script may derive its batch size from this number.
- ``first_batch``: a description of process 0's first batch, if a function returned it.
- ``examples``: a digest of process 0's examples, if they are a list.
- ``stopped_early``: if it did, its ``num_steps`` and ``patience``.
"""

from typing import Any

import jax

from jdml.runtime.messages import all_gather, raising_in_all, run_on_rank0
from jdml.sharding.platforms import first_device
from jdml.train.running.live_state import LiveState
from jdml.train.running.loaders import ResumableLoader
from jdml.train.running.numbered_batches import NumberedBatches
from jdml.train.running.positions import split_progress
from jdml.train.running.resuming import adapt_to_step
from jdml.train.running.settings import SaveSettings
from jdml.train.running.source_changes import find_source_change
from jdml.train.running.sources import digest_examples
from jdml.train.saving.checkpointer import Checkpointer
from jdml.train.saving.reading import newest_record
from jdml.train.saving.record import Json

_CALL_KEY = "jdml.call.1"


class FinishedRunGuard:
    """Records a call of ``fit``, and compares it with the saved one. All processes must use it.

    Attributes:
      call: The entry for this call's checkpoints.
      saved_stop: The ``stopped_early`` of the saved call, or None.
    """

    def __init__(
        self, checkpointer: Checkpointer, live: LiveState, data: Any, saving: SaveSettings
    ) -> None:
        self._checkpointer, self._data, self._saving = checkpointer, data, saving
        adapt_to_step(data, live)
        platform = [first_device(live.step.mesh).device_kind, jax.__version__, jax.process_count()]
        self.call: Json = {"first_step": live.number, "platform": platform}
        self.call["num_devices"] = jax.device_count()
        if isinstance(data, NumberedBatches) and live.step.privacy is None:
            self.call["first_batch"] = data.first
        elif isinstance(data, ResumableLoader) and live.step.privacy is None:
            self.call["examples"] = digest_examples(data.source)
        checkpointer.about_model = checkpointer.about_model | {_CALL_KEY: self.call}
        self._record: Json = {}
        if saving.if_finished == "compare":
            self._record = checkpointer.restored_record or run_on_rank0(
                lambda: newest_record(checkpointer.folder)
            )
        unknown_call = {"first_step": live.number - 1, "platform": platform}
        self._saved_call = self._record.get(_CALL_KEY, unknown_call)
        self.saved_stop: list[int] | None = self._saved_call.get("stopped_early")
        self._data_change: str | None = None

    def compare_data(self, last_step: int) -> None:
        """Compares the unread data with the saved call's, unless that has been done."""
        if self._data_change is not None or not self._is_comparable(last_step):
            return
        num_reads = self._saving.count_model_reads()
        change = self._find_data_change()
        if self._saving.count_model_reads() > num_reads:  # Such batches change during training.
            change = ""
        self._data_change = max(all_gather(change, "the changes of its data"))

    def check(self, last_step: int) -> None:
        """Raises ``ValueError`` if the script differs from the one that has finished the run."""
        if not self._record:
            return
        changes = self._saving.find_changes(self._record)
        if self._is_comparable(last_step):
            changes += self._checkpointer.find_changed_inputs(self._record)
        if self._data_change:
            changes.append(f"data ({self._data_change})")
        if changes := all_gather(changes, "the changes of its script")[0]:
            raise ValueError(
                f"fit: the run in {self._checkpointer.folder.parent} has finished at step "
                f"{self._record['step']}, so nothing would be trained, but this script changes its "
                f"{' and '.join(changes)}. Give another folder, or more steps to continue the run; "
                "fit(if_finished='return') returns its model as it is."
            )

    def _is_comparable(self, last_step: int) -> bool:
        saved = self._saved_call
        is_last_stage = last_step > saved["first_step"]
        return bool(self._record) and is_last_stage and saved["platform"] == self.call["platform"]

    def _find_data_change(self) -> str:
        data, what = self._data, "reading the first batch"
        may_resize = self._saved_call.get("num_devices") != jax.device_count()
        if isinstance(data, NumberedBatches) and (first := self._saved_call.get("first_batch")):
            differs = raising_in_all(lambda: data.differs_from(first, may_resize), what)
            return f"another batch {first['number']}" if differs and not jax.process_index() else ""
        position = split_progress(self._record["data"])[0]
        if isinstance(data, ResumableLoader) and (saved := data.find_saved_entry(position)):
            change = raising_in_all(lambda: find_source_change(data, saved, is_finished=True), what)
            digests = self.call.get("examples"), self._saved_call.get("examples")
            if None not in digests and not (change.is_rebatched or jax.process_index()):
                return "other examples" if digests[0] != digests[1] else ""
            is_only_resized = may_resize and change.is_rebatched and not change.is_other_data
            return change.differences if change.is_proven and not is_only_resized else ""
        return ""
