"""The model, its training and its test."""

from collections.abc import Iterable
from pathlib import Path

import torch
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F

MEAN, STD = 0.286, 0.353  # of Fashion-MNIST's pixels


class Block(nn.Module):
    """A residual block. One that doubles the channels halves the image."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
        self.bn1 = nn.BatchNorm2d(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(outputs)
        self.downsample = nn.Sequential()
        if stride > 1:
            self.downsample.append(nn.Conv2d(inputs, outputs, 1, stride, bias=False))
            self.downsample.append(nn.BatchNorm2d(outputs))

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.bn1(self.conv1(x)).relu()
        return (self.bn2(self.conv2(hidden)) + self.downsample(x)).relu()


class ResNet18(nn.Module):
    """ResNet-18 (He et al., arXiv:1512.03385) for ten classes, with the usual names of layers."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(3, 64, 7, stride=2, padding=3, bias=False)
        self.bn1 = nn.BatchNorm2d(64)
        self.layer1 = nn.Sequential(Block(64, 64), Block(64, 64))
        self.layer2 = nn.Sequential(Block(64, 128), Block(128, 128))
        self.layer3 = nn.Sequential(Block(128, 256), Block(256, 256))
        self.layer4 = nn.Sequential(Block(256, 512), Block(512, 512))
        self.fc = nn.Linear(512, 10)

    def forward(self, images: Tensor) -> Tensor:
        x = ((images / 255 - MEAN) / STD).unsqueeze(1).expand(-1, 3, -1, -1)
        x = F.max_pool2d(self.bn1(self.conv1(x)).relu(), 3, stride=2, padding=1)
        x = self.layer4(self.layer3(self.layer2(self.layer1(x))))
        return self.fc(x.mean(dim=(2, 3)))


def download_weights() -> str:
    """Return the path of the weights for ImageNet, which the Hub's client downloads once."""
    return hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")


def pretrained(file: str) -> dict[str, Tensor]:
    """Return the weights in ``file`` or on the Hub, with a new last layer."""
    state = load_file(Path(file or download_weights()).expanduser())
    state |= {"fc.weight": torch.zeros(10, 512), "fc.bias": torch.zeros(10)}
    return model_with(state).state_dict()


def model_with(state: dict[str, Tensor]) -> ResNet18:
    """Return a model that uses these tensors."""
    with torch.device("meta"):  # random weights would take as long as a local step
        model = ResNet18()
    model.load_state_dict(state, assign=True)
    # BatchNorm keeps ImageNet's statistics, since those of a site with few classes mislead.
    return model.eval()


def train(model: ResNet18, batches: Iterable[tuple[Tensor, Tensor]], rate: float) -> float:
    """Take a step of clipped SGD for each batch, and return the mean loss."""
    kernels = [weight for weight in model.parameters() if weight.ndim == 4]
    others = [weight for weight in model.parameters() if weight.ndim < 4]
    optimizer = torch.optim.SGD([{"params": kernels}, {"params": others, "lr": rate / 5}], lr=rate)
    losses = []
    for images, labels in batches:
        optimizer.zero_grad()
        loss = F.cross_entropy(model(images), labels)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 5.0)
        optimizer.step()
        losses.append(loss.item())
    return sum(losses) / len(losses)


@torch.no_grad()
def test(model: ResNet18, images: Tensor, labels: Tensor) -> tuple[float, float]:
    """Return the loss and the accuracy."""
    scores = torch.cat([model(batch) for batch in images.split(250)])
    correct = (scores.argmax(dim=1) == labels).sum().item()
    return F.cross_entropy(scores, labels).item(), correct / len(labels)
