"""The options of ``jdml finetune``. Field docstrings are the text of ``--help``.

An ``auto_default`` value suits the built-in dataset, and ``defaults.py`` may replace it. A
``fixed_default`` is replaced only when the run joins a multi-island job that uses another value.
"""

import dataclasses
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from jdml.models.pretrained.quantized_shapes import FrozenDtype
from jdml.recipes.data.documents import TextOptions
from jdml.recipes.job.options import JobOptions
from jdml.recipes.layout import MeshConfig
from jdml.recipes.methods import ScheduleConfig, method_identity
from jdml.recipes.options import Count, CountOrNone, Folder, NotNegative, Positive, Within
from jdml.recipes.parse.unset import auto_default, fixed_default


@dataclasses.dataclass(frozen=True, kw_only=True)
class FinetuneOptions(JobOptions, TextOptions):
    """Fine-tunes a pretrained language model (SFT) on your text; the same command resumes."""

    main_options: ClassVar[tuple[str, ...]] = (
        *("model", "data", "out", "epochs", "steps", "batch", "seq_len", "schedule.peak"),
        *("rank", "frozen_dtype", "mesh.fsdp", "dry_run"),
    )
    usual_batch: ClassVar[int] = 2
    beta2: ClassVar[float] = 0.999
    fine_tuning: ClassVar[bool] = True
    remat_option: ClassVar[str] = "remat"
    samples_option: ClassVar[str] = "samples"
    offers_adapters: ClassVar[bool] = True

    rank: CountOrNone = auto_default(8)
    """Rank of the LoRA adapters, by default 8; 0 trains all weights (full fine-tuning)."""
    targets: str = auto_default("^(?!head)")
    """Layers that get LoRA adapters: names such as q_proj,v_proj, or a regular expression for their
    paths, such as attention; by default all except the head."""
    alpha: Positive | None = None
    """LoRA's output is multiplied by alpha / rank; by default alpha is twice the rank."""
    dropout: Annotated[float, Within(least=0, below=1)] = fixed_default(0.0)
    """Dropout on the inputs of the LoRA adapters."""
    train_tokens: tuple[int, ...] | None = None
    """Ids of tokens whose rows in the embedding and the head are trained beside LoRA; none if no id
    follows. By default the added tokens of the data that the model has not learned."""
    adapter: Path | None = None
    """LoRA adapters in PEFT's format to start from, such as adapters/ of an earlier run."""

    dtype: Literal["float32", "bfloat16", "float16"] | None = None
    """Dtype of activations; by default float32 on a CPU, bfloat16 on an accelerator, and float16
    with a loss scale on a GPU without bfloat16, such as the T4."""
    remat: Literal["none", "dots", "full"] | None = None
    """What the backward pass recomputes (gradient checkpointing); full needs least memory. By
    default dots, and full with a --frozen-dtype other than float32 or if nothing else fits."""
    frozen_dtype: FrozenDtype = fixed_default("float32")
    """Dtype of the frozen weights under LoRA: 4, 2, 1.06 or 0.56 bytes each; nf4 is QLoRA."""
    save_dtype: Literal["base", "float32", "bfloat16", "float16"] | None = None
    """Dtype of the saved model; base: that of --model. By default float32, and base with a
    --frozen-dtype other than float32, unless that would round the training away."""

    samples: CountOrNone = auto_default(2)
    """Held-out documents that the model answers or continues, before and after training."""
    sample_tokens: Count = 32
    """Maximum number of tokens in an answer."""
    show: CountOrNone = 0
    """Print this many documents with their loss mask; do not train, and write nothing."""

    # Other defaults for options that both commands have.
    out: Folder = dataclasses.field(default=Path("runs/fine_tune"), kw_only=False)
    steps: Count = auto_default(30)
    eval_batches: Count = auto_default(4)
    weight_decay: NotNegative = fixed_default(0.0)
    schedule: ScheduleConfig = dataclasses.field(
        default_factory=lambda: ScheduleConfig(
            peak=auto_default(1e-3), warmup_steps=auto_default(4)
        )
    )
    mesh: MeshConfig = dataclasses.field(default_factory=lambda: MeshConfig(model=1))
    simulate: Count = auto_default(2)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.frozen_dtype != "float32" and not self.rank:
            raise ValueError(
                f"--frozen-dtype {self.frozen_dtype} is for weights that are not trained, but "
                "--rank 0 trains all of them; leave out one of the two."
            )
        if self.train_tokens and (self.adapter is not None or not self.rank):
            raise ValueError(
                "--train-tokens is for new adapters; leave out --adapter and --rank 0."
            )
        # Reject LoRA options that differ from their defaults but would have no effect.
        for name in ("rank", "targets", "alpha", "dropout", "adapter"):
            if getattr(self, name) == getattr(FinetuneOptions, name):
                continue
            if self.adapter is not None and name in ("rank", "targets", "alpha"):
                raise ValueError(f"--adapter already determines the {name}; leave out --{name}.")
            if not self.rank and name != "rank":
                raise ValueError(
                    f"--{name} is for adapters, but --rank 0 trains all weights; leave out one."
                )

    @property
    def num_shown(self) -> int:
        return self.show

    @property
    def adapter_rank(self) -> int:
        return int(self.rank)

    @property
    def dtype_of_saved(self) -> str | None:
        return self.save_dtype

    def replaced(self) -> dict[str, str]:
        """Maps each option that has no effect to the option that overrides it."""
        overridden = super().replaced()
        if self.adapter is not None:
            return overridden | dict.fromkeys(("rank", "targets"), "adapter")
        return overridden if self.rank else overridden | {"targets": "rank 0"}

    def identity(self) -> dict[str, Any]:
        """The options that must be equal in a checkpoint from which the run resumes."""
        names = ("rank", "targets", "alpha", "dropout", "frozen_dtype", "accumulate", "seed")
        tokens = {"train_tokens": self.train_tokens} if self.train_tokens else {}
        return method_identity(self) | tokens | {name: getattr(self, name) for name in names}
