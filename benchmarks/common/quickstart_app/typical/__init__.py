"""An app in the shape of Flower's quickstart, in both of Flower's APIs."""
