"""A process that fine-tunes Pythia with ``transformers``, alone or with DiLoCo over Gloo."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy, pad
from transformers import GPTNeoXForCausalLM

from benchmarks.fine_tune.task import Reading, Share, learning_rates
from benchmarks.harness.task import BETAS, CLIP, EPSILON
from benchmarks.harness.torch_worker import TorchWorker, allocate_state, begin_step

BLOCK = 128
"""Elements that share a scale."""
PIECE = 2048
"""Blocks of one message; their temporary tensors stay in the processor's cache."""


class Learner:
    """The model and its optimizer."""

    def __init__(self, share: Share, steps: int, peak: float) -> None:
        torch.set_num_threads(1)
        self.share, self.batches = share, share.train()
        self.rates = learning_rates(peak, steps)
        # Pythia's gradients through PyTorch's fused attention on CPUs are wrong by their own
        # length, compared with float64; through "eager" attention by 0.1 %.
        self.model = GPTNeoXForCausalLM.from_pretrained(
            share.model, dtype=torch.float32, attn_implementation="eager"
        )
        self.params = list(self.model.parameters())
        self.optimizer = torch.optim.Adam(self.params, betas=BETAS, eps=EPSILON, fused=True)
        self.loss(self.batches[0]).backward()
        allocate_state(self.optimizer)

    def loss(self, batch: np.ndarray) -> torch.Tensor:
        rows = torch.from_numpy(batch).long()
        logits = self.model(input_ids=rows[:, :-1], use_cache=False).logits
        return cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())

    def step(self, number: int) -> int:
        """Trains on a batch, and returns its number of tokens."""
        begin_step(self.optimizer, self.rates[number])
        self.loss(self.batches[number]).backward()
        torch.nn.utils.clip_grad_norm_(self.params, CLIP)
        self.optimizer.step()
        return self.batches[number, :, 1:].size

    @torch.no_grad()
    def validate(self) -> list[float]:
        """The loss on each of this worker's held-out rows."""
        return [float(self.loss(rows)) for rows in self.share.valid()]


def encode(blocks: torch.Tensor, bits: int) -> torch.Tensor:
    """The bytes of f32 [n, BLOCK]: n scales, and integers of 8 or 4 bits."""
    top = 2 ** (bits - 1) - 1
    scales = blocks.abs().amax(1, keepdim=True).clamp_(min=1e-30) / top
    codes = (blocks / scales).add_(top + 0.5).to(torch.uint8).flatten()
    if bits == 4:
        low, high = codes.chunk(2)
        codes = low | high << 4
    return torch.cat([scales.flatten().view(torch.uint8), codes])


def decode(payload: torch.Tensor, bits: int) -> torch.Tensor:
    """The inverse of :func:`encode`, up to its rounding."""
    n = len(payload) // (4 + BLOCK * bits // 8)
    scales, codes = payload[: 4 * n].view(torch.float32), payload[4 * n :]
    if bits == 4:
        codes = torch.cat([codes & 15, codes >> 4])
    return codes.view(n, BLOCK).float().sub_(2 ** (bits - 1) - 1).mul_(scales[:, None])


class OuterStep:
    """DiLoCo's exchange, which stops the training; with its defaults, local SGD's average.

    Changes travel in bfloat16 (``bits=16``), as PyTorch's hooks send gradients, or as integers of 8
    or 4 bits with error feedback, which PyTorch itself does not have.
    """

    def __init__(
        self, params: list[torch.Tensor], bits: int = 16, rate: float = 1.0, momentum: float = 0.0
    ) -> None:
        if bits not in (16, 8, 4):
            raise ValueError(f"bits={bits}: expected 16, 8 or 4.")
        self.bits, self.rate, self.momentum = bits, rate, momentum
        flat = torch.nn.utils.parameters_to_vector(params).detach()
        self.weights = pad(flat, (0, -len(flat) % BLOCK)).view(-1, BLOCK)
        torch.nn.utils.vector_to_parameters(self.weights.view(-1), params)  # they become views
        self.anchor = self.weights.clone()
        self.residual, self.velocity = torch.zeros(2, *self.anchor.shape)

    def __call__(self) -> None:
        pieces = (x.split(PIECE) for x in (self.weights, self.anchor, self.velocity))
        for total, weights, anchor, velocity in zip(self._sums(), *pieces, strict=True):
            mean = total.div_(dist.get_world_size())
            if self.momentum:
                mean.add_(velocity.mul_(self.momentum).add_(mean), alpha=self.momentum)
            weights.copy_(anchor.sub_(mean, alpha=self.rate))

    def _sums(self) -> Iterator[torch.Tensor]:
        """The sum of all changes, piece by piece; some travel while others are computed."""
        travelling = []
        pieces = (x.split(PIECE) for x in (self.weights, self.anchor, self.residual))
        for weights, anchor, residual in zip(*pieces, strict=True):
            if self.bits == 16:
                payloads = [(anchor - weights).bfloat16()]
                work = dist.all_reduce(payloads[0], async_op=True)
            else:
                own = encode(residual.add_(anchor - weights), self.bits)
                payloads = [torch.empty_like(own) for _ in range(dist.get_world_size())]
                work = dist.all_gather(payloads, own, async_op=True)
                residual -= decode(own, self.bits)
            travelling.append((work, payloads))
        for work, payloads in travelling:
            work.wait()
            yield sum(x.float() if self.bits == 16 else decode(x, self.bits) for x in payloads)


class Worker(TorchWorker):
    """One machine."""

    def prepare(self, run: str, steps: int, peak: float, every: int = 0, **outer: Any) -> None:
        """Loads the model; ``outer`` goes to :class:`OuterStep`."""
        self.learner, self.steps = Learner(Share(self.job), steps, peak), steps
        self.every = every or steps
        self.outer = OuterStep(self.learner.params, **outer) if self.job.num_workers > 1 else None

    def run(self) -> tuple[Reading, Reading]:
        """Trains to the end; returns the counters at the first step and with the last model."""
        began = Reading.now()
        for number in range(self.steps):
            self.learner.step(number)
            if self.outer and ((number + 1) % self.every == 0 or number + 1 == self.steps):
                self.outer()
        return began, Reading.now()

    def validate(self) -> list[float]:
        return self.learner.validate()


if __name__ == "__main__":
    Worker.main()
