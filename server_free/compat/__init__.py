"""Backward compatibility: shims that keep the names and arguments of earlier releases working.

Each is listed with its replacement, for docs/reference/imports.md. † marks a DeprecationWarning.

- ``unreachable="relay"`` -> ``unreachable="forward"``
- ``strategies.decentralized.Decentralized`` -> ``strategies.strategy.Decentralized``
- ``orders.Loss`` -> ``messages.MissingModel``
- ``GossipResult.losses`` †, ``Run.losses``, and these arguments -> ``missing_models``
- ``Run.losses_left_out``, and this argument -> ``missing_left_out``
- ``GossipResult``, ``SearchResult`` and ``Run`` with their fields in the old order -> keyword
  arguments
- ``RunConfig.of(content, path)`` -> ``read_config(folder)``
- ``row.consensus_distance`` of a segment -> ``row.consensus_distances.get(row.last)``
- ``row.loss`` of a missing model -> ``row.missing``
- ``Step.absent_rows`` -> ``Step.absent_edges``
- ``Step.median_s`` -> ``np.nanmedian(step.finish)``
- ``StaleModel.dump``, ``StaleModel.load`` -> ``dataclasses.asdict`` and the constructor
- ``topology.modes(round).alike`` -> ``vertex_transitive``
- ``strategy.codec.numbers``, ``strategy.codec.describe()`` -> ``codec.quantizer``, ``codec.text``
- ``strategy.codec.refuse_feedback(why)`` -> nothing: the strategies check this themselves
- ``layout.row_of`` and ``layout.unpacked`` of a ``SimulationResult`` -> ``layout.views``
- ``method`` and ``seed`` of ``effective_neighbors``, ``effective_neighbors_estimate`` and
  ``noise_variance`` -> leave them out: the most exact method that is fast enough is chosen
- ``mode`` of ``quadratic_rate``, ``best_rate`` and ``best_learning_rate`` -> pass
  ``noise_variance(topology, mode)`` as the topology
- ``method`` of ``quadratic_rate`` -> leave it out, unless you need the exact rate of
  ``"covariance"``
- a subclass of ``Variance`` -> ``Variance(num_nodes, compute)``
- ``theory.dsgd_rate`` †, ``theory.teleportation_rate`` † -> ``theory.rounds_to_reach``
- ``theory.balancing_num_active`` † -> ``theory.best_num_active``
- ``python -m flwr_gossip.clients.cli`` -> ``flwr-gossip``
"""
