"""Checkpoints the Python state of the project's (the user's) code at the ServerApp.

A resumed run gets back what this code had changed: attributes of the strategy, closures and globals
of callbacks, configs, random generators, and objects with a ``state_dict``. A warning lists them.

- Other state begins anew, such as that behind ``package.module.f()`` or an import in a function, or
  an optimizer that only its scheduler refers to. Make it an attribute of the strategy, or give it
  to a callback in an object with ``state_dict`` and ``load_state_dict``.
- The app's ``main`` runs again. Append to files, and do not name folders by the time.
- A start value that you have changed wins, even a single key of a config, and the log names it. A
  decayed learning rate with a new start value therefore decays anew. Generators and arrays that
  the run has changed are always restored. An app that resumes by itself gets its first start
  values back instead; see :mod:`.first_start`.
- Of an unchanged value, such as a token, only a short digest is stored, unless it is a small
  number. One that the run loads or copies is stored in plain text and restored, so read secrets
  before ``start``.
- A checkpoint of version 0.9 lacks the start values. A config to which the run only added keys
  takes the new values. Otherwise the stored ones win, and a warning names them.
- Node ids are restored as they were, with a warning if the nodes have others now. Version 0.9 has
  not recorded them.
- Create the items of lists in a fixed order: those that begin equal are restored by position, with
  a warning.
- Each variable is read in every round, but only its changes are written; a changed array is written
  whole. The run warns when it stops storing a variable.
"""
