"""The state that the project's code keeps at the ServerApp, as part of a checkpoint.

A resumed run gets back what this code had changed: attributes of the strategy, closures and globals
of callbacks, configs, random generators, and objects with a ``state_dict``. The log names what
could not be stored. Create the items of lists in a fixed order: those that begin equal are restored
by position, with a warning.
"""
