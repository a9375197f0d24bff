"""The client's side of ``wait_for``: stores a node's update, and reuses it if that node is late."""
