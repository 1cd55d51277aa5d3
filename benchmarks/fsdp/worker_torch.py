"""A process that holds one shard of the model, and trains with ``fully_shard`` over Gloo."""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn import functional as F

from benchmarks.fsdp.problem import Problem
from benchmarks.fsdp.twins import GPT, ViT
from benchmarks.harness.task import CLIP
from benchmarks.harness.torch_worker import TorchTrainer, adamw, begin_step, mean_of_workers
from benchmarks.harness.worker import Job


class ReduceScatter:
    """A reduce-scatter that sends as many bytes as NCCL's; Gloo's own is a whole all-reduce."""

    def allocate(self, size: Sequence[int], **options: Any) -> torch.Tensor:
        return torch.empty(*size, **options)

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: dist.ReduceOp,
        async_op: bool = False,
    ) -> None:
        assert op == dist.ReduceOp.AVG
        parts = input_tensor.view(group.size(), -1)
        others = [rank for rank in range(group.size()) if rank != group.rank()]
        received = parts.new_empty(len(others), parts.shape[1])
        # With a send before the receives, as in Gloo's all-to-all, the two directions take turns.
        works = [dist.irecv(x, rank, group) for x, rank in zip(received, others, strict=True)]
        works += [dist.isend(parts[rank], rank, group) for rank in others]
        for work in works:
            work.wait()
        torch.div(parts[group.rank()] + received.sum(0), group.size(), out=output_tensor)


class Worker(TorchTrainer):
    """A sharded model and its optimizer."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.problem = Problem(job)

    def prepare(self, name: str) -> None:
        """Selects ``f32`` or ``bf16`` on the wire, with or without ``-compiled`` layers."""
        problem = self.problem
        model_class = {"gpt": GPT, "vit": ViT}[problem.model]
        self.model = model_class(problem.weights, problem.shape.num_layers)
        wire = torch.bfloat16 if name.startswith("bf16") else torch.float32
        mesh = init_device_mesh("cpu", (self.job.num_workers,))
        policy = MixedPrecisionPolicy(wire, wire, cast_forward_inputs=False)
        if name.endswith("-compiled"):
            for layer in self.model.layers:
                layer.forward = torch.compile(layer.forward)
        # The backward pass reuses the gathered weights, as in JAX when nothing is recomputed.
        for module in (*self.model.layers, self.model):
            fully_shard(module, mesh=mesh, mp_policy=policy, reshard_after_forward=False)
            module.set_custom_reduce_scatter(ReduceScatter())
        self.optimizer = adamw(self.model, fused=True)

    def take_step(self, number: int) -> float:
        inputs, targets = map(torch.from_numpy, self.problem.train[number])
        begin_step(self.optimizer, self.problem.rates[number])
        loss = F.cross_entropy(self.model(inputs).flatten(0, -2), targets.flatten().long())
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), CLIP, foreach=True)
        self.optimizer.step()
        return mean_of_workers(loss)


if __name__ == "__main__":
    Worker.main()
