"""The former place of the command line, for scripts and installations that name it."""
