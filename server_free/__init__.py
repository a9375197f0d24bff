"""Code shared by ServerApp and clients: topologies, schedules, plans, mixing, peers, simulation."""
