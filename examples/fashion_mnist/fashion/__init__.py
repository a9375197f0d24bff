"""A pretrained ResNet-18, fine-tuned on non-IID Fashion-MNIST."""
