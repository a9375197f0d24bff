"""The arrays that a project's strategy gets: lazy means, and sealed placeholders in replies."""
