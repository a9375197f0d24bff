"""An MLP that reads the digits of utility meters."""
