"""The sites of a deployment: the member list, the invitations, and the limits on approved apps."""
