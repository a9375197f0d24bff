"""Gossip on a ResNet-50 (He et al. 2016) with random weights and data: 102 MB in 320 arrays."""

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from torch import nn

from flwr_gossip import Gossip, gossip_mod

client = ClientApp(mods=[gossip_mod])
server = ServerApp()


def convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    """Return a convolution with batch normalization."""
    layer = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


class Bottleneck(nn.Module):
    """A residual block with ``4 * width`` output channels."""

    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        self.path = nn.Sequential(
            convolution(inputs, width, 1),
            nn.ReLU(),
            convolution(width, width, 3, stride),
            nn.ReLU(),
            convolution(width, 4 * width, 1),
        )
        self.shortcut = (
            nn.Identity() if inputs == 4 * width else convolution(inputs, 4 * width, 1, stride)
        )

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Return the block's output."""
        return torch.relu(self.path(images) + self.shortcut(images))


def resnet() -> nn.Module:
    """Return a ResNet-50 for 1,000 classes."""
    layers = [convolution(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)]
    inputs = 64
    for width, depth, stride in ((64, 3, 1), (128, 4, 2), (256, 6, 2), (512, 3, 2)):
        for block in range(depth):
            layers.append(Bottleneck(inputs, width, 1 if block else stride))
            inputs = 4 * width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, 1000))


@client.train()
def train(message: Message, context: Context) -> Message:
    """Take one step on the site's images."""
    torch.set_num_threads(1)  # the rounding depends on it
    model = resnet()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    site = int(context.node_config["partition-id"])
    images = torch.randn(4, 3, 64, 64, generator=torch.Generator().manual_seed(site))
    loss = nn.functional.cross_entropy(model(images), torch.arange(4) + site)
    loss.backward()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.sub_(parameter.grad, alpha=0.001)
    metrics = MetricRecord({"loss": loss.item(), "num-examples": len(images)})
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Train three rounds with the line that ``convert`` writes."""
    torch.manual_seed(0)
    strategy = Gossip(strategy=FedAvg(fraction_evaluate=0.0))
    strategy.start(grid, ArrayRecord(resnet().state_dict()), num_rounds=3)
