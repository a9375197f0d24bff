"""Texts for hypothesis."""

from functools import partial

from hypothesis import strategies as st

texts = partial(st.text, st.characters(exclude_categories=["Cs"]))
"""The same as ``st.text``, which takes seconds in a new checkout to find the valid characters."""
