"""Exact averages in parts, each of which is added up along a tree and passed down again.

See :mod:`...server_free.arrays.parts` for the idea, and :mod:`...server_free.arrays.trees` for who
does what. A node publishes its half-step model in parts. When the next holders start their round,
they add up the parts that they own (:mod:`.part_reducer`), and get all averages
(:mod:`.tree_all_reduce`). The result is that of whole models, except for rounding.

If an owner does not deliver, its readers do its work. Different parts may lack different models:

- In a group with one cell, a node averages such parts again itself, and so gets what it would get
  with whole models.
- With levels that would cost too much. All nodes start again without the models that any part
  lacks, so a model that one owner misses is missing for all. If there are several such models, or
  if it happens again, all parts take one tree. That makes up to two more passes.

A node fetches the whole models of all others if that does not settle it, if only some models tie a
large array, or if a training has changed integers that are averaged.
"""

from .average import AllReduce

__all__ = ["AllReduce"]
