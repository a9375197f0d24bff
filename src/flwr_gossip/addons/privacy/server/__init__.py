"""Privacy at the ServerApp: upper bounds on epsilon, and the setup of noise in secure sums."""
