"""A worker process that fine-tunes with transformers, peft and DistributedDataParallel."""

from typing import Any

import torch
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM

from benchmarks.communication.exchange_torch import register
from benchmarks.fine_tune.problem import Problem
from benchmarks.harness.task import BETAS, CLIP, EPSILON
from benchmarks.harness.torch_worker import TorchTrainer, allocate_state, begin_step
from benchmarks.harness.worker import Job


class Loss(torch.nn.Module):
    """A model that returns its loss."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        """Mean over the tokens that contribute to the loss; int [rows, seq_len + 1, 2]."""
        ids, counts = batch[..., 0], batch[..., 1]
        logits = self.model(input_ids=ids[:, :-1], use_cache=False).logits
        losses = cross_entropy(logits.flatten(0, 1), ids[:, 1:].flatten(), reduction="none")
        weights = counts[:, 1:].flatten()
        return (losses * weights).sum() / weights.sum()


class Worker(TorchTrainer):
    """A model, its optimizer and its way to exchange."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.problem = Problem(job)
        model = AutoModelForCausalLM.from_pretrained(self.problem.model, dtype=torch.float32)
        if self.problem.rank:
            from peft import PeftModel

            model = PeftModel.from_pretrained(model, self.problem.adapters, is_trainable=True)
        self.loss = Loss(model)
        self.params = [p for p in model.parameters() if p.requires_grad]
        self.optimizer = torch.optim.Adam(self.params, betas=BETAS, eps=EPSILON, fused=True)

    def prepare(self, name: str) -> None:
        """Selects ``f32`` or a hook, and allocates memory with a step that changes nothing."""
        self.model = DistributedDataParallel(self.loss, gradient_as_bucket_view=True)
        register(self.model, name)
        self._backward(0)
        allocate_state(self.optimizer)

    def take_step(self, number: int) -> None:
        begin_step(self.optimizer, self.problem.rates[number])
        self._backward(number)
        torch.nn.utils.clip_grad_norm_(self.params, CLIP)
        self.optimizer.step()

    def _backward(self, number: int) -> None:
        self.model(torch.from_numpy(self.problem.train[number]).long()).backward()


if __name__ == "__main__":
    Worker.main()
