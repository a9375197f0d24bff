"""Privacy accounting at a node: observes each local update's noise, and counts its epsilon."""
