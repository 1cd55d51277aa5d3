"""A process that runs one stage with ``torch.distributed.pipelining`` over Gloo, on request."""

import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage
from torch.distributed.pipelining.schedules import PipelineScheduleSingle, get_schedule_class
from torch.nn import functional as F

from benchmarks.decoder.problem import Problem, Shape
from benchmarks.decoder.twin import ROPE_BASE, Twin, to_torch
from benchmarks.harness.task import CLIP
from benchmarks.harness.torch_worker import TorchTrainer, adamw, begin_step
from benchmarks.harness.worker import Job


class Half(torch.nn.Module):
    """The first or the second half of the decoder; they exchange activations of dtype ``wire``."""

    def __init__(self, whole: Twin, is_first: bool, wire: torch.dtype, seq_len: int) -> None:
        super().__init__()
        middle, size = len(whole.layers) // 2, whole.shape.head_dim
        self.is_first, self.wire = is_first, wire
        self.layers = whole.layers[:middle] if is_first else whole.layers[middle:]
        self.end = whole.embed if is_first else torch.nn.Sequential(whole.norm, whole.head)
        frequency = ROPE_BASE ** (-2.0 * torch.arange(size // 2) / size)
        angle = torch.arange(seq_len)[:, None] * frequency
        self.rotation = angle.cos(), angle.sin()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.end(x) if self.is_first else x.float()
        for block in self.layers:
            x = block(x, *self.rotation)
        return x.to(self.wire) if self.is_first else self.end(x)


def loss_of(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


class Worker(TorchTrainer):
    """A stage and its optimizer."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.problem = Problem(job.task["problem"], 0, 1)  # both stages read all rows

    def prepare(self, name: str) -> None:
        """Selects ``"DTYPE SCHEDULE MICRO_BATCHES"``."""
        wire, schedule, micro_batches = name.split()
        whole = Twin(Shape(**self.job.task["shape"]))
        whole.load_state_dict(to_torch(self.problem.weights, whole.shape))
        seq_len = self.problem.train.shape[-1] - 1
        self.half = Half(whole, self.job.worker == 0, getattr(torch, wire), seq_len)
        stage = PipelineStage(self.half, self.job.worker, 2, torch.device("cpu"))
        kind = get_schedule_class(schedule)
        # The interleaved schedules also get one part for each stage: more would send more.
        stages = stage if issubclass(kind, PipelineScheduleSingle) else [stage]
        self.schedule = kind(stages, int(micro_batches), loss_fn=loss_of)
        self.optimizer = adamw(self.half, fused=True)

    def take_step(self, number: int) -> float:
        tokens = torch.from_numpy(self.problem.train[number]).long()
        begin_step(self.optimizer, self.problem.rates[number])
        losses: list[torch.Tensor] = []
        if self.half.is_first:
            self.schedule.step(tokens[:, :-1].contiguous())
        else:
            self.schedule.step(target=tokens[:, 1:], losses=losses, return_outputs=False)
        params = list(self.half.parameters())
        norm = torch.nn.utils.get_total_norm([p.grad for p in params])
        loss = torch.stack(losses).mean().detach() if losses else torch.zeros(())
        sums = torch.stack([norm**2, loss])
        dist.all_reduce(sums)
        torch.nn.utils.clip_grads_with_norm_(params, CLIP, sums[0].sqrt())
        self.optimizer.step()
        return float(sums[1])


if __name__ == "__main__":
    Worker.main()
