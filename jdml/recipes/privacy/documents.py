"""The dataset and batches for document-level differential privacy (DP-SGD).

Each sequence holds exactly one document, and no document affects how another is held out or
sampled.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jdml.migrations.text import has_new_tokens
from jdml.partition.samples import check_state
from jdml.recipes.data.documents import DataOptions, TokenizedDataset
from jdml.text import shards
from jdml.text.batches import BatchPlacement
from jdml.text.packed import VERSION, fill_rows, warn_of_new_tokens
from jdml.train import PoissonSample, PoissonSampler

FEWEST_DOCUMENTS = 10


class PrivateDataset(TokenizedDataset):
    """Documents that are not packed for training; :class:`PrivateBatches` draws from them."""

    @classmethod
    def of(cls, text: TokenizedDataset) -> PrivateDataset:
        """Wraps a dataset. Raises ``ValueError`` unless each document is exactly one example."""
        for part in text.trained:
            if part.is_continued is not None and part.is_continued.any():
                raise ValueError(
                    f"{part.name} has conversations that give several samples, one for each answer "
                    "whose prompt or reasoning the chat template rewrites, which --privacy.epsilon "
                    'does not cover; give the earlier answers "weight": 0.'
                )
        if len({part.fingerprint() for part in text.trained}) < len(text.trained):
            raise ValueError(
                "--data has the same documents twice, which --privacy.epsilon does not cover; give "
                "each source once."
            )
        if (number := text.num_documents) < FEWEST_DOCUMENTS:
            raise ValueError(
                f"--privacy.epsilon protects documents, of which --data has only {number}; give a "
                "table with one in each row, or a folder with one in each file."
            )
        return cls(*text)

    def with_holdout(self, options: DataOptions) -> TokenizedDataset:
        """Holds out documents by checksum, so adding a document never changes another's split."""
        trained, held_out = list(self.trained), list(self.held_out)
        for place in self.unsplit:
            part = trained[place]
            # A checksum is uniform on 32 bits.
            is_held_out = part.index[:, shards.CHECKSUM] < float(options.holdout) * 2**32
            if is_held_out.all():
                raise ValueError(f"All of {part.name} would be held out; give a lower --holdout.")
            if is_held_out.any():
                trained[place] = part.subset(~is_held_out, "training")
                held_out.append(part.subset(is_held_out, "validation"))
        return self._replace(trained=trained, held_out=held_out, unsplit=[])

    def documents_per_row(self, batch: int, mix: Sequence[float] | None) -> float:
        return 1.0

    def steps_per_epoch(self, batch: int, mix: Sequence[float] | None) -> float:
        return self.num_documents / batch

    def passes(self, num_documents: float, mix: Sequence[float] | None) -> list[float]:
        return [num_documents / self.num_documents]


class PrivateBatches:
    """Endless Poisson samples of the training documents, in the format of ``PackedBatches``.

    Args:
      text: The documents. All sources are concatenated.
      sampler: Draws document indices.
      sharding: The sharding of a batch.
    """

    def __init__(self, text: TokenizedDataset, sampler: PoissonSampler, sharding: Any) -> None:
        self._parts, self._sampler, self._sharding = text.trained, sampler, sharding
        # The index of each source's first document in the concatenation, followed by the total.
        self._firsts = np.cumsum([0, *map(len, text.trained)])
        self._max_counted = text.max_counted()
        self._placement = BatchPlacement(sharding, (sampler.size, text.seq_len))
        self._fingerprints = [part.fingerprint() for part in text.trained]
        self.tokens_per_batch = round(sampler.expected_batch_size * text.seq_len)

    def __next__(self) -> PoissonSample:
        # A sample is padded to a fixed size, and `present` marks its real entries. Each of them
        # becomes a row with one (source, index within the source); the other rows stay empty.
        indices, present = next(self._sampler)
        sources = np.digitize(indices, self._firsts) - 1
        documents = zip(sources.tolist(), (indices - self._firsts[sources]).tolist(), strict=True)
        rows = [[x] if is_present else [] for x, is_present in zip(documents, present, strict=True)]
        return PoissonSample(
            fill_rows(rows, self._parts, self._placement, self._max_counted),
            jax.make_array_from_callback(present.shape, self._sharding, present.__getitem__),
        )

    def state(self) -> dict[str, Any]:
        """Returns the sampler's state and the fingerprints of the data, for a checkpoint."""
        return self._sampler.state() | {"documents": self._fingerprints}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restores the step count. Raises ``ValueError`` if the state is for other documents."""
        hint = "Resume with the same text and --batch, or start a new run in another folder."
        current = self.state()
        saved = state.get("documents", [])
        # The guarantee depends on the number of documents, which is compared, not on their tokens.
        accepts_new_tokens = has_new_tokens(saved, self._fingerprints, VERSION, self._parts)
        if accepts_new_tokens:
            current["documents"] = saved
        self._sampler.step = check_state(state, current, hint)
        if accepts_new_tokens:
            warn_of_new_tokens(self._parts)
