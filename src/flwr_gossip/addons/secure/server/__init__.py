"""The ServerApp's side of secure sums. The sites protect themselves; this keeps a run useful.

- :mod:`.admission` refuses runs and nodes with which no sum would open, or none would be safe.
- :mod:`.causes` adds the nodes' own reasons to the entries about missing models.
- :mod:`.conduct` recognizes messages of a strategy to which the sites would not agree.
- :mod:`.masked_run` records lost sums under the default masks, which need nothing else here.
- :mod:`.pooled_metrics` stops code that takes the group's metrics for those of a site.
- :mod:`.sums` makes one record of the nodes' reports on each sum, and tells when to give up.
"""
