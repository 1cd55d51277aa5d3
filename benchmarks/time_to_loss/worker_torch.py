"""A process that trains the same model with DistributedDataParallel, or PyTorch's local SGD."""

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

from benchmarks.communication.exchange_torch import BUCKET_MB, register
from benchmarks.harness.torch_worker import TorchWorker, begin_step, mean_of_workers
from benchmarks.time_to_loss.curve import Curve, Recorder
from benchmarks.time_to_loss.problem import MOMENTUM, Batch
from benchmarks.time_to_loss.worker import Contender, Setting


def mlp(kernels: list[np.ndarray]) -> nn.Module:
    """The model with its first weights."""
    layers = []
    for kernel in map(torch.from_numpy, kernels):
        linear = nn.Linear(*kernel.shape)
        linear.load_state_dict({"weight": kernel.T, "bias": torch.zeros_like(kernel[0])})
        layers += [linear, nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def loss_fn(model: nn.Module, batch: Batch) -> torch.Tensor:
    images, labels = map(torch.from_numpy, batch)
    return nn.functional.cross_entropy(model(images), labels.long())


def with_hook(model: nn.Module, setting: Setting) -> DistributedDataParallel:
    """DDP's own buckets overlap the exchange with the backward pass; PowerSGD needs one bucket."""
    parallel = DistributedDataParallel(
        model, bucket_cap_mb=BUCKET_MB if setting.rank else None, gradient_as_bucket_view=True
    )
    register(parallel, f"PowerSGD {setting.rank}" if setting.rank else setting.method)
    return parallel


class Worker(TorchWorker, Contender):
    """A bare loop, which neither logs nor averages the training loss."""

    def fit(self, setting: Setting, kernels: list[np.ndarray], batches: list[Batch]) -> Curve:
        # As XLA does. The momentum of inactive units decays to denormal numbers, which are slow.
        torch.set_flush_denormal(True)
        task, model = self.task, mlp(kernels)
        optimizer = torch.optim.SGD(model.parameters(), momentum=MOMENTUM, fused=True)
        if setting.method == "local SGD":
            # Without the warm-up it would average after the first step of each period.
            averager = PeriodicModelAverager(task.period, warmup_steps=task.period - 1)
            optimizer = PostLocalSGDOptimizer(optimizer, averager)
        else:
            model = with_hook(model, setting)

        @torch.no_grad()
        def validation_loss() -> float:
            return mean_of_workers(loss_fn(model, self.data.valid))

        dist.barrier()
        recorder = Recorder()
        for step, batch in enumerate(batches, 1):
            begin_step(optimizer, setting.learning_rate * (1 - (step - 1) / task.steps))
            loss_fn(model, batch).backward()
            optimizer.step()
            recorder.after_step(step)
            if step % task.eval_every == 0 or step == len(batches):
                recorder.validate(step, validation_loss)
                if recorder.has_reached(self.task.goal):
                    break
        return recorder.curve


if __name__ == "__main__":
    Worker.main()
