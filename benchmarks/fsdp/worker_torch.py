"""A process that holds one shard of the model, and trains with ``fully_shard`` over Gloo."""

from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn import functional as F

from benchmarks.fsdp.problem import KEPT
from benchmarks.time_to_loss import twin, worker_torch
from benchmarks.time_to_loss.problem import BETAS, EPSILON, WEIGHT_DECAY, is_decayed


def compute_in_f32(module: nn.Module) -> None:
    """Widens gathered weights, because most CPUs multiply bfloat16 far more slowly than f32."""
    if isinstance(module, nn.Linear):
        module.forward = lambda x: F.linear(x, module.weight.float())
    elif isinstance(module, nn.Embedding):
        module.forward = lambda x: F.embedding(x, module.weight.float())
    elif isinstance(module, twin.Norm):
        module.forward = lambda x: F.rms_norm(x, x.shape[-1:], module.scale.float(), twin.EPSILON)


class Worker(worker_torch.Worker):
    """A sharded model and its optimiser."""

    def start(self, name: str) -> dict[str, Any]:
        """Resets the weights to their initial values and selects this contender."""
        self.model = twin.Twin(self.shape)
        self.model.load_state_dict(twin.to_torch(self.problem.weights, self.shape))
        self.model.apply(compute_in_f32)
        wire = torch.bfloat16 if name.startswith("bf16") else torch.float32
        mesh = init_device_mesh("cpu", (self.job.num_workers,))
        policy = MixedPrecisionPolicy(wire, wire, cast_forward_inputs=False)
        for module in self.model.layers:
            reshard = not name.endswith(KEPT)
            fully_shard(module, mesh=mesh, mp_policy=policy, reshard_after_forward=reshard)
        fully_shard(self.model, mesh=mesh, mp_policy=policy, reshard_after_forward=False)
        named = list(self.model.named_parameters())
        groups = [
            {"params": [p for n, p in named if is_decayed(n)], "weight_decay": WEIGHT_DECAY},
            {"params": [p for n, p in named if not is_decayed(n)], "weight_decay": 0.0},
        ]
        self.optimizer = torch.optim.AdamW(groups, betas=BETAS, eps=EPSILON, fused=True)
        self.number = 0
        return {}


if __name__ == "__main__":
    worker_torch.main(Worker)
