"""The user's functions: the records that they take and return, their calls, and their errors."""
