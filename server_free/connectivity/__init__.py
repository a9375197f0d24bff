"""The rules for lost connections and failing nodes: who continues, and how long the others wait."""
