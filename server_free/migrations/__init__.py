"""Schema migrations for the data that earlier releases stored.

:mod:`.formats` lists each format's number and upgrade steps, and the other modules implement the
steps.
"""
