"""A fault-tolerant hierarchical all-reduce, for groups of clients that need the same average.

See :mod:`...server_free.arrays.parts` for the idea, and :mod:`...server_free.arrays.trees` for who
does what. A node publishes its half-step model in parts. When the next holders start their round,
they reduce the parts that they own (:mod:`.part_reducer`), and gather all averages
(:mod:`.tree_all_reduce`). The result equals the average of whole models, except for rounding.

If an owner does not deliver, its readers do its work. Different parts may lack different models:

- In a flat group, a node recomputes such parts itself, and so gets what it would get with whole
  models.
- With several levels, that would cost too much. All nodes retry without the models that any part
  lacks, so a model that one owner misses is missing for all. If there are several such models, or
  if it happens again, all parts use a single tree. That makes up to two more passes.

A node fetches the whole models of all others if that does not settle it, if only some models tie a
large array, or if a training has changed integers that are averaged.
"""

from .average import AllReduce

__all__ = ["AllReduce"]
