"""Models as named arrays: their roles, their mixing and weighting, and their serialization."""
